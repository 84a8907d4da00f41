//! The take-over of a running cluster's bucket.

use super::*;

#[test]
fn a_running_owner_keeps_its_bucket_and_gets_it_back_after_a_forced_take_over() {
    let dir = scratch().unwrap();
    let (production, bucket) = dev_with_bucket(dir.path(), "");
    fill_and_evict(&production);
    run(&production, "remote save");
    let owner = || fs::read(bucket.join("owner")).unwrap();
    let (first_owner, test) = (owner(), dev(dir.path(), "test", ""));
    let restore = format!("cluster restore --from {} --yes", bucket.display());
    let take_over = format!("{restore} --take-over");
    assert_refused(test.client(&words(&take_over), b""), "is running");
    assert_eq!(owner(), first_owner);

    run(&test, &format!("{take_over} --force"));
    produce(&test, "orders", "test\n");
    run(&test, "remote save");
    produce(&production, "orders", &lines(2000..2500));
    assert_refused(
        production.client(&words("remote save"), b""),
        "quipu remote reclaim",
    );
    assert_refused(
        production.client(&words("remote reclaim --yes"), b""),
        "is running",
    );
    run(&production, "remote reclaim --force --dry-run");
    assert_ne!(owner(), first_owner);
    run(&production, "remote reclaim --force --yes");
    assert_refused(
        test.client(&words("remote save"), b""),
        "belongs to the cluster",
    );

    let drill = dev(dir.path(), "drill", "");
    run(&drill, &restore);
    assert_eq!(run(&drill, "consume orders"), lines(0..2500));
    assert_refused(
        drill.client(&words("remote reclaim --force --yes"), b""),
        "has never written",
    );
    assert_eq!(owner(), first_owner);
}
