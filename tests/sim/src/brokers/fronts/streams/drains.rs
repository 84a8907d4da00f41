//! Reads and deletes a stream again and again, while another client adds entries.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use super::commands::{add, delete_up_to, range_if_any};
use crate::{
    brokers::{client::Client, fronts::insist},
    invariants::{Check, violated},
};

const KEY: &str = "drained";
const ENTRIES: usize = 60;

pub(super) async fn check(client: &mut Client) -> Check {
    let (mut producer, is_complete) = (client.fork(), AtomicBool::new(false));
    let producing = async {
        for number in 0..ENTRIES {
            let numbers = [number];
            insist(&mut producer, "XADD", |it| add(it, KEY, &numbers)).await;
            producer.pause(0..80).await;
        }
        is_complete.store(true, Relaxed);
    };
    let mut unread = BTreeSet::from_iter(0..ENTRIES);
    let draining = async {
        let mut is_last = false;
        while !is_last {
            client.pause(0..40).await;
            is_last = is_complete.load(Relaxed);
            let (_, entries) = insist(client, "XRANGE", |it| range_if_any(it, KEY, (0, 0))).await;
            unread.retain(|number| entries.iter().all(|it| it.1 != *number));
            if let Some(&(last, _)) = entries.last() {
                insist(client, "DEL", |it| delete_up_to(it, KEY, Some(last))).await;
            }
        }
    };
    tokio::join!(producing, draining);
    match unread.is_empty() {
        true => Ok(()),
        false => violated(
            "drained",
            format!("the entries {unread:?} are deleted unread"),
        ),
    }
}
