//! Proves that each check can fail.

use super::*;

/// Returns a delivery whose request, response and settlement take no time.
fn at(time: i64, number: u32, action: impl Into<Option<SettleAction>>) -> Delivery {
    let action = action.into();
    Delivery {
        position: (0, 0),
        number,
        value: Vec::new(),
        requested_at: Some(time),
        received_at: time,
        action,
        confirmed_at: action.map(|_| time),
    }
}

fn check_all(messages: Vec<Message>, deliveries: &[Delivery]) -> Vec<Kind> {
    let messages = (0..).map(|offset| (0, offset)).zip(messages).collect();
    let history = History {
        deliveries: deliveries.to_vec(),
    };
    history
        .check(&messages)
        .into_iter()
        .map(|(kind, _)| kind)
        .collect()
}

fn check(deliveries: &[Delivery]) -> Vec<Kind> {
    check_all(vec![Message::default()], deliveries)
}

#[test]
fn message_without_accept_or_dead_letter_is_lost() {
    assert_eq!(check(&[at(0, 1, Accept)]), []);
    assert_eq!(check(&[]), [Kind::Lost]);
    assert_eq!(check(&[at(0, 1, Reject)]), [Kind::Lost]);
}

#[test]
fn delivery_needs_a_record_and_credit() {
    assert_eq!(
        check_all(Vec::new(), &[at(0, 1, Accept)]),
        [Kind::Unexpected]
    );
    let (mut changed, mut unrequested) = (at(0, 1, Accept), at(0, 1, Accept));
    (changed.value, unrequested.requested_at) = (vec![1], None);
    assert_eq!(check(&[changed]), [Kind::Unexpected]);
    assert_eq!(check(&[unrequested]), [Kind::Unexpected]);
}

#[test]
fn lock_lasts_until_it_expires_or_is_released() {
    assert_eq!(check(&[at(9, 1, None), at(9 + LOCK_MS, 2, Accept)]), []);
    assert_eq!(check(&[at(9, 1, Requeue), at(9, 2, Accept)]), []);
    assert_eq!(
        check(&[at(9, 1, None), at(8 + LOCK_MS, 2, Accept)]),
        [Kind::LockedTwice]
    );
}

#[test]
fn settled_message_must_not_return() {
    for action in [Accept, Reject] {
        let mut deliveries = [at(0, 1, action), at(LOCK_MS, 2, Accept)];
        assert_eq!(check(&deliveries), [Kind::Returned]);
        deliveries[0].confirmed_at = None;
        assert_eq!(check(&deliveries), []);
    }
}

#[test]
fn late_accept_may_overlap_another_delivery() {
    let mut late = at(0, 1, Accept);
    late.confirmed_at = Some(2 * LOCK_MS);
    assert_eq!(check(&[late.clone(), at(LOCK_MS, 2, Accept)]), []);
    assert_eq!(check(&[late, at(3 * LOCK_MS, 2, Accept)]), [Kind::Returned]);
}

#[test]
fn delivery_numbers_must_increase() {
    let next = |number| check(&[at(0, 2, Requeue), at(1, number, Accept)]);
    assert_eq!(next(4), []);
    assert_eq!(next(2), [Kind::Miscounted]);
    assert_eq!(next(1), [Kind::Miscounted]);
}

#[test]
fn retry_holds_back_its_key() {
    let second_at = |time| {
        let message = Message {
            key: Some(vec![1]),
            ..Message::default()
        };
        let mut second = at(time, 1, Accept);
        second.position = (0, 1);
        check_all(
            vec![message; 2],
            &[at(0, 1, Retry), at(1000, 2, Accept), second],
        )
    };
    assert_eq!(second_at(1000), []);
    assert_eq!(second_at(999), [Kind::Reordered]);
}

#[test]
fn delays_must_not_end_early() {
    let delayed = vec![Message {
        deliver_at: Some(50),
        ..Message::default()
    }];
    assert_eq!(check_all(delayed.clone(), &[at(50, 1, Accept)]), []);
    assert_eq!(check_all(delayed, &[at(49, 1, Accept)]), [Kind::Early]);
    assert_eq!(
        check(&[at(1, 1, Retry), at(RETRY_DELAY_MS, 2, Accept)]),
        [Kind::Early]
    );
}

#[test]
fn dead_letter_is_unique_and_has_a_reason() {
    let dead = |dead_letters, action| {
        let message = Message {
            dead_letters,
            ..Message::default()
        };
        check_all(vec![message], &[at(0, 3, action)])
    };
    assert_eq!(dead(vec![1], Reject), []);
    assert_eq!(dead(vec![MAX_FAILURES], Retry), []);
    assert_eq!(dead(vec![1, 1], Reject), [Kind::Duplicated]);
    assert_eq!(dead(vec![1], Retry), [Kind::WronglyDead]);
    assert_eq!(dead(vec![MAX_FAILURES], Accept), [Kind::WronglyDead]);
}
