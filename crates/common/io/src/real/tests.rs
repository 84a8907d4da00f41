//! Tests of the real disk, with and without the calls that only Linux has.

use super::*;

/// Runs a test with the calls of this system, and again with the portable ones.
fn on_each_disk(test: impl Fn(RealDisk)) {
    for new in [RealDisk::new, RealDisk::portable] {
        let dir = tempfile::tempdir().unwrap();
        test(new(&dir.path().join("a/b")).unwrap());
    }
}

#[test]
fn vectored_writes_are_read_back() {
    on_each_disk(|disk| {
        let file = disk.open(Path::new("f"), OpenMode::CreateNew).unwrap();
        let bytes: Vec<u8> = (0..10_000u32).flat_map(u32::to_le_bytes).collect();
        let mut slices: Vec<&[u8]> = bytes.chunks(7).collect();
        slices.insert(0, &[]);
        file.write_at(Position::new(3), &slices).unwrap();
        file.sync().unwrap();
        file.populate(Position::new(5000), 20_000).unwrap();
        assert_eq!(file.read(Position::new(3), bytes.len()).unwrap(), bytes);
        let mut buffer = vec![0; 4];
        file.read_into(Position::new(7), &mut buffer).unwrap();
        assert_eq!(buffer, 1u32.to_le_bytes());

        let borrowed = file.read(Position::new(3), 8).unwrap();
        file.allocate(1 << 20).unwrap();
        assert_eq!(file.len().unwrap(), 1 << 20);
        assert_eq!(
            file.read(Position::new((1 << 20) - 4), 4).unwrap(),
            [0; 4][..]
        );
        file.deallocate_from(Position::new(4096));
        assert_eq!(file.len().unwrap(), 1 << 20);
        assert_eq!(borrowed, bytes[..8]);
    });
}

#[test]
#[cfg(target_os = "linux")]
fn reads_release_the_map_and_slices_stay_valid() {
    use crate::mmap::RELEASE_AFTER_BYTES;

    on_each_disk(|disk| {
        let count_maps = || {
            let maps = fs::read_to_string("/proc/self/maps").unwrap();
            let name = disk.root.canonicalize().unwrap();
            maps.matches(name.to_str().unwrap()).count()
        };
        let file = disk.open(Path::new("f"), OpenMode::CreateNew).unwrap();
        file.allocate(RELEASE_AFTER_BYTES as u64).unwrap();
        file.write_at(Position::new(0), &[b"1234"]).unwrap();
        let read = |len| file.read(Position::new(0), len).unwrap();
        read(RELEASE_AFTER_BYTES - 1);
        assert_eq!(count_maps(), 1);
        read(1);
        assert_eq!(count_maps(), 0);

        let kept: Vec<Bytes> = (0..10).map(|_| read(RELEASE_AFTER_BYTES)).collect();
        assert_eq!(count_maps(), 2, "kept slices should not multiply the maps");
        assert!(kept.iter().all(|bytes| bytes.starts_with(b"1234")));
        drop(kept);
        read(1);
        assert_eq!(count_maps(), 0);

        drop([read(RELEASE_AFTER_BYTES), read(RELEASE_AFTER_BYTES)]);
        assert_eq!(count_maps(), 1);
        file.evict_from_cache(Position::new(0), RELEASE_AFTER_BYTES as u64);
        assert_eq!(count_maps(), 0, "a map would keep the evicted pages");
    });
}

#[test]
fn writes_of_blocks_and_cached_calls_see_each_other() {
    on_each_disk(|disk| {
        let file = disk.open(Path::new("f"), OpenMode::CreateNew).unwrap();
        let mut blocks = crate::block_buffer(2 * WRITE_BLOCK_BYTES);
        assert_eq!(blocks.as_ptr().addr() % WRITE_BLOCK_BYTES, 0);
        let mut expected = vec![9; 20_000];
        file.write_at(Position::new(0), &[&expected]).unwrap();
        for (byte, at, len) in [(1, 4096, 8192), (2, 8192, 100), (3, 0, 4096), (4, 7, 4096)] {
            blocks.fill(byte);
            file.write_blocks(Position::new(at as u64), &blocks[..len])
                .unwrap();
            expected[at..at + len].fill(byte);
            let mut found = vec![0; expected.len()];
            file.read_into(Position::new(0), &mut found).unwrap();
            assert!(found == expected, "write {byte}");
        }
    });
}

#[test]
fn reading_past_the_end_is_an_error() {
    on_each_disk(|disk| {
        let file = disk.open(Path::new("f"), OpenMode::CreateNew).unwrap();
        file.write_at(Position::new(0), &[b"1234"]).unwrap();
        for (position, len) in [(0, 5), (4, 1), (u64::MAX, 1), (9, usize::MAX)] {
            assert!(file.read(Position::new(position), len).is_err());
            assert!(file.populate(Position::new(position), len).is_err());
        }
        assert!(file.read(Position::new(4), 0).unwrap().is_empty());
    });
}

#[test]
fn failed_sync_is_remembered() {
    // The kernel cannot sync a pipe.
    let (_reader, writer) = io::pipe().unwrap();
    let disk = RealDisk::new(&std::env::temp_dir()).unwrap();
    let pipe = std::os::fd::OwnedFd::from(writer).into();
    let descriptor = Descriptor::fixed(pipe, &disk.file_system, &disk.descriptors).unwrap();
    let file = RealFile::open(Arc::new(descriptor), &disk, None).unwrap();
    let [first, second] = [(); 2].map(|()| file.sync().unwrap_err().to_string());
    assert!(!first.contains("earlier") && second.contains("earlier"));
}

#[test]
fn directory_operations_and_locks_work() {
    on_each_disk(|disk| {
        let missing = disk.open(Path::new("f"), OpenMode::Read).unwrap_err();
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
        disk.create_dir_all(Path::new("x/y")).unwrap();
        disk.open(Path::new("x/2"), OpenMode::CreateNew).unwrap();
        disk.open(Path::new("x/1"), OpenMode::CreateNew).unwrap();
        assert!(disk.open(Path::new("x/1"), OpenMode::CreateNew).is_err());
        disk.rename(Path::new("x/1"), Path::new("x/2")).unwrap();
        assert_eq!(disk.list(Path::new("x")).unwrap(), ["2", "y"]);
        disk.sync_dir(Path::new("x")).unwrap();
        disk.remove_dir_all(Path::new("x")).unwrap();
        disk.remove_dir_all(Path::new("x")).unwrap();
        assert!(!disk.exists(Path::new("x")));
        assert!(disk.free_bytes().unwrap() > 0);
        let lock = disk.lock(Path::new("lock")).unwrap();
        let held = disk.lock(Path::new("lock")).unwrap_err();
        assert_eq!(held.kind(), io::ErrorKind::WouldBlock);
        drop(lock);
        disk.lock(Path::new("lock")).unwrap();
    });
}

#[test]
fn allocation_keeps_the_content_and_never_shrinks_the_file() {
    on_each_disk(|disk| {
        let file = disk.open(Path::new("f"), OpenMode::CreateNew).unwrap();
        file.write_at(Position::new(0), &[b"1234"]).unwrap();
        for len in [2, 100_000, 0, 50_000] {
            file.allocate(len).unwrap();
        }
        file.start_writeback(Position::new(0), 100_000);
        file.evict_from_cache(Position::new(0), 100_000);
        let mut expected = b"1234".to_vec();
        expected.resize(100_000, 0);
        assert_eq!(file.len().unwrap(), 100_000);
        assert_eq!(file.read(Position::new(0), 100_000).unwrap(), expected);
    });
}

#[test]
fn portable_disk_does_not_claim_to_have_synced_all_files() {
    let dir = tempfile::tempdir().unwrap();
    let disk = RealDisk::portable(dir.path()).unwrap();
    assert!(is_unsupported(&disk.sync_all().unwrap_err()));
}

#[test]
fn dropped_files_leave_no_entries() {
    on_each_disk(|mut disk| {
        disk.descriptors = Descriptors::with_capacity(1000);
        let _kept = disk.open(Path::new("a"), OpenMode::CreateNew).unwrap();
        for _ in 0..200 {
            disk.open(Path::new("a"), OpenMode::Read).unwrap();
        }
        assert!((2..=8).contains(&disk.descriptors.candidates()));
    });
}

/// Runs a test on disks that keep two files open.
fn with_two_descriptors(test: impl Fn(&RealDisk, &dyn Fn(&str) -> Arc<dyn DiskFile>)) {
    on_each_disk(|mut disk| {
        disk.descriptors = Descriptors::with_capacity(2);
        disk.create_dir_all(Path::new("d")).unwrap();
        let create = |name: &str| {
            let file = disk.open(Path::new(name), OpenMode::CreateNew).unwrap();
            file.write_at(Position::new(0), &[name.as_bytes()]).unwrap();
            file
        };
        test(&disk, &create);
    });
}

fn content(file: &Arc<dyn DiskFile>) -> Bytes {
    file.read(Position::new(0), file.len().unwrap() as usize)
        .unwrap()
}

#[test]
#[cfg(target_os = "linux")]
fn many_files_share_few_descriptors_and_maps() {
    with_two_descriptors(|disk, create| {
        let files: Vec<_> = (10..60).map(|it| (it, create(&it.to_string()))).collect();
        for (number, file) in &files {
            file.write_at(Position::new(2), &[b"!"]).unwrap();
            assert_eq!(content(file), format!("{number}!"));
        }
        files.iter().for_each(|it| it.1.sync().unwrap());
        let root = disk.root.canonicalize().unwrap();
        let targets = fs::read_dir("/proc/self/fd")
            .unwrap()
            .filter_map(|it| fs::read_link(it.ok()?.path()).ok());
        assert_eq!(targets.filter(|it| it.parent() == Some(&root)).count(), 2);
        let maps = fs::read_to_string("/proc/self/maps").unwrap();
        assert!(maps.matches(root.to_str().unwrap()).count() <= 2);
    });
}

#[test]
fn a_closed_file_survives_renames_and_its_removal() {
    with_two_descriptors(|disk, create| {
        let names = ["d/moved", "renamed", "replaced", "removed"];
        let files = names.map(create);
        let crowd = |prefix| {
            (0..8)
                .map(|it| create(&format!("{prefix}{it}")))
                .collect::<Vec<_>>()
        };
        let _others = crowd("a");
        disk.rename(Path::new("d"), Path::new("e")).unwrap();
        disk.rename(Path::new("renamed"), Path::new("replaced"))
            .unwrap();
        disk.remove_file(Path::new("removed")).unwrap();
        let _others = (create("removed"), create("renamed"), crowd("b"));
        assert_eq!(files.each_ref().map(content), names);
    });
}

#[test]
fn the_sync_of_a_file_that_was_closed_with_changes_asks_the_file_system() {
    with_two_descriptors(|disk, create| {
        let files: Vec<_> = (0..8).map(|it| create(&it.to_string())).collect();
        let file_system = &disk.file_system;
        files[0].sync().unwrap();
        assert_eq!(file_system.has_synced(1), file_system.can_sync);
        files.iter().for_each(|it| it.sync().unwrap());
        assert!(!file_system.has_synced(2));
    });
}
