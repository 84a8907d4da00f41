use super::{
    Anomaly::{self, AbortedRead, Diverged, Duplicated, Lost, Reordered, Torn},
    History, Output,
};

/// Returns the history of a live reader. `copies` lists input offsets and transaction names.
fn history(reports: &[&str], copies: &[(u64, &str)]) -> History {
    let mut history = History::default();
    for line in reports {
        history.report(line).unwrap();
    }
    for (offset, (input, transaction)) in (0..).zip(copies) {
        let output = Output::parse((0, offset), &format!("g 0 {input} {transaction}"));
        history.live.push(output.unwrap());
    }
    history
}

/// Checks a reading against an input of two records.
fn check(history: &History, read: &[Output]) -> Vec<Anomaly> {
    let violations = history.check(read, &["g"], &[2]);
    violations.into_iter().map(|(anomaly, _)| anomaly).collect()
}

fn anomalies(reports: &[&str], copies: &[(u64, &str)]) -> Vec<Anomaly> {
    let history = history(reports, copies);
    check(&history, &history.live)
}

#[test]
fn copy_after_an_abort_is_correct() {
    let reports = ["open a 2", "aborted a 2", "open b 2", "committed b 2"];
    assert_eq!(anomalies(&reports, &[(0, "b"), (1, "b")]), []);
}

#[test]
fn commit_without_a_response_may_have_either_outcome() {
    let reports = ["committing a 2", "committing b 2"];
    assert_eq!(anomalies(&reports, &[(0, "b"), (1, "b")]), []);
}

#[test]
fn read_without_a_commit_is_found() {
    for reports in [&["committing a 2", "aborted a 2"][..], &["open a 2"], &[]] {
        assert_eq!(anomalies(reports, &[(0, "a"), (1, "a")]), [AbortedRead]);
    }
}

#[test]
fn torn_transaction_is_found() {
    for first in ["committing a 2", "committed a 2"] {
        let reports = [first, "committed b 1"];
        assert_eq!(anomalies(&reports, &[(0, "a"), (1, "b")]), [Torn]);
    }
}

#[test]
fn lost_commit_is_found_although_its_input_was_copied_again() {
    let reports = ["committed a 2", "committed b 2"];
    assert_eq!(anomalies(&reports, &[(0, "b"), (1, "b")]), [Lost]);
}

#[test]
fn skipped_and_repeated_inputs_are_found() {
    assert_eq!(anomalies(&[], &[(1, "-"), (1, "-")]), [Lost, Duplicated]);
}

#[test]
fn reading_that_differs_from_the_live_one_is_found() {
    let history = history(&[], &[(0, "-"), (1, "-")]);
    let mut read = history.live.clone();
    read.reverse();
    assert_eq!(check(&history, &read), [Reordered]);
    read[1].position = (1, 0);
    assert_eq!(check(&history, &read), [Diverged, Diverged]);
}

#[test]
fn marker_is_no_output() {
    assert!(Output::parse((0, 0), "\0\0\0\0\0\0").is_err());
}
