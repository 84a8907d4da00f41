use super::*;

const ID: [u8; 16] = [7; 16];

fn data_dir(root: &Path) -> PathBuf {
    let data = root.join("data");
    fs::create_dir_all(data.join(LINK)).unwrap();
    fs::write(data.join("wal/1.wal"), "records").unwrap();
    data
}

fn assert_log_is_in(data: &Path, dir: &Path) {
    let file = data.join("wal/1.wal").canonicalize().unwrap();
    assert!(file.starts_with(dir.canonicalize().unwrap()), "{file:?}");
    assert_eq!(fs::read(file).unwrap(), b"records");
    // The link and its tokens.
    assert_eq!(fs::read_dir(data).unwrap().count(), 2);
}

#[test]
fn log_moves_with_the_option_and_stays_without_it() {
    let root = tempfile::tempdir().unwrap();
    let data = data_dir(root.path());
    for disk in ["fast", "fast", "faster", "fast"].map(|name| root.path().join(name)) {
        place_wal(&data, ID, Some(&disk)).unwrap();
        place_wal(&data, ID, None).unwrap();
        assert_log_is_in(&data, &disk);
    }
}

#[test]
fn interrupted_move_is_completed() {
    for steps in 0..3 {
        let root = tempfile::tempdir().unwrap();
        let (data, disk) = (data_dir(root.path()), root.path().join("fast"));
        fs::create_dir(&disk).unwrap();
        copy_log(&data.join(LINK), &disk).unwrap();
        symlink(&disk, data.join(NEW_LINK)).unwrap();
        for (from, to) in [(LINK, OLD_LOG), (NEW_LINK, LINK)].into_iter().take(steps) {
            fs::rename(data.join(from), data.join(to)).unwrap();
        }
        place_wal(&data, ID, None).unwrap();
        assert_log_is_in(&data, &disk);
    }
}

#[test]
fn missing_disk_is_not_replaced_by_an_empty_log() {
    let root = tempfile::tempdir().unwrap();
    let (data, disk) = (data_dir(root.path()), root.path().join("fast"));
    place_wal(&data, ID, Some(&disk)).unwrap();
    fs::remove_dir_all(&disk).unwrap();
    for option in [None, Some(&*disk)] {
        let error = place_wal(&data, ID, option).unwrap_err().to_string();
        assert!(error.contains("is missing: mount that disk"), "{error}");
    }
}

fn copy(options: &str, from: &Path, to: &Path) {
    let mut cp = std::process::Command::new("cp");
    assert!(cp.arg(options).args([from, to]).status().unwrap().success());
}

fn refusal(data: &Path, wal_dir: Option<&Path>) -> String {
    place_wal(data, ID, wal_dir).unwrap_err().to_string()
}

#[test]
fn copy_with_the_same_link_is_refused_until_it_replaces_its_original() {
    let root = tempfile::tempdir().unwrap();
    let data = data_dir(root.path());
    let [disk, linked, retired] = ["fast", "linked", "retired"].map(|it| root.path().join(it));
    place_wal(&data, ID, Some(&disk)).unwrap();
    copy("-RP", &data, &linked);
    assert!(refusal(&linked, None).contains("belongs to the data directory"));
    fs::rename(&data, &retired).unwrap();
    place_wal(&linked, ID, Some(&disk)).unwrap();
    assert_log_is_in(&linked, &disk);
    fs::remove_dir_all(&linked).unwrap();
    assert!(refusal(&retired, None).contains("one is an older copy"));
}

#[test]
fn restored_backup_leaves_the_log_of_its_original_alone() {
    let root = tempfile::tempdir().unwrap();
    let data = data_dir(root.path());
    let [disk, backup, aside] = ["fast", "backup", "aside"].map(|it| root.path().join(it));
    place_wal(&data, ID, Some(&disk)).unwrap();
    copy("-RL", &data, &backup);
    fs::write(data.join("wal/1.wal"), "newer records").unwrap();
    fs::rename(&data, &aside).unwrap();
    fs::rename(&backup, &data).unwrap();
    place_wal(&data, ID, Some(&disk)).unwrap();
    assert_log_is_in(&data, &disk);
    place_wal(&aside, ID, Some(&disk)).unwrap();
    assert_eq!(fs::read(aside.join("wal/1.wal")).unwrap(), b"newer records");
}

#[test]
fn log_disk_can_change_its_path_but_not_be_an_older_copy() {
    let root = tempfile::tempdir().unwrap();
    let data = data_dir(root.path());
    let [disk, older, renamed] = ["fast", "older", "renamed"].map(|it| root.path().join(it));
    place_wal(&data, ID, Some(&disk)).unwrap();
    copy("-RP", &disk, &older);
    place_wal(&data, ID, None).unwrap();
    fs::rename(&disk, &renamed).unwrap();
    assert!(refusal(&data, Some(&older)).contains("one is an older copy"));
    place_wal(&data, ID, Some(&renamed)).unwrap();
    assert_log_is_in(&data, &renamed);
}

#[test]
fn log_does_not_move_into_itself() {
    let root = tempfile::tempdir().unwrap();
    let data = data_dir(root.path());
    assert!(refusal(&data, Some(&data.join(LINK))).contains("inside the write-ahead log"));
    place_wal(&data, ID, Some(&data)).unwrap();
    assert!(!data.join(LINK).is_symlink());
    assert_eq!(fs::read(data.join("wal/1.wal")).unwrap(), b"records");
}
