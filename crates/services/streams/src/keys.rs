//! The store of keys with an expiry.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use prost::Message;
use quipu_coordinator::{DecodeError, EffectsOf, Now, StateMachine, StoredRecord, TopicsView};
use quipu_metadata::{BrokerError, Reason};
use quipu_proto::{
    internal::v1::StoredKey,
    peer::v1::{ExpireKey, KeyItem, ScanKeys, SetKey},
};
use twox_hash::XxHash3_64;

use crate::{
    ledger::{end_of, full},
    rewrite::Rewritten,
};

pub const MAX_KEY_BYTES: usize = 1024;
pub const MAX_VALUE_BYTES: usize = 1 << 20;
/// The memory of a key beside its name and its value.
const ITEM_BYTES: usize = 256;
const MAX_REPLY_BYTES: usize = 16 << 20;
const REWRITE_BYTES: usize = 512 << 10;
/// The number of expired keys that one event removes.
const SWEEP_KEYS: usize = 10_000;
/// The limits for the time between two sweeps. The upper one covers jumps of the clock.
const SWEEP_INTERVAL_MS: (i64, i64) = (1000, 60_000);
const KEY_KIND: u8 = b'k';

type Effects = EffectsOf<KeyStore>;
/// A key after its position.
type Slot = (u64, Bytes);

/// Returns the cursor of `SCAN` at which a key appears. It fits into the doubles of JavaScript.
pub fn scan_position(key: &[u8]) -> u64 {
    XxHash3_64::oneshot(key) >> 12
}

fn slot(key: Bytes) -> Slot {
    (scan_position(&key), key)
}

#[derive(Debug)]
pub(crate) struct KeyRecord(Bytes, Option<StoredKey>);

impl StoredRecord for KeyRecord {
    fn encode(&self) -> (Vec<u8>, Option<Vec<u8>>) {
        let key = [&[KEY_KIND], &self.0[..]].concat();
        (key, self.1.as_ref().map(Message::encode_to_vec))
    }

    fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Option<Self>, DecodeError> {
        match key.ok_or(DecodeError::MissingKey)? {
            [] => Ok(None),
            [KEY_KIND, key @ ..] => {
                let item = value.map(StoredKey::decode).transpose()?;
                Ok(Some(Self(Bytes::copy_from_slice(key), item)))
            }
            _ => Err(DecodeError::UnknownKeyKind),
        }
    }
}

/// An expired key needs no record. It is missing from the next rewrite.
#[derive(Debug, Default)]
pub(crate) struct KeyStore {
    items: BTreeMap<Slot, StoredKey>,
    expiries: BTreeSet<(i64, Bytes)>,
    bytes: usize,
    max_bytes: usize,
    logged_bytes: usize,
    next_sweep: Option<Duration>,
}

fn size(key: &[u8], item: Option<&StoredKey>) -> usize {
    item.map_or(0, |it| ITEM_BYTES + key.len() + it.value.len())
}

fn invalid(message: &str) -> BrokerError {
    BrokerError::new(Reason::InvalidRequest, message)
}

impl KeyStore {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            ..Self::default()
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.items.len()
    }

    fn get(&self, key: &Bytes, now: Now) -> Option<&StoredKey> {
        self.items
            .get(&slot(key.clone()))
            .filter(|it| it.expires_ms > now.wall.get())
    }

    fn put(&mut self, key: Bytes, item: Option<StoredKey>) {
        let slot = slot(key);
        if let Some(old) = self.items.remove(&slot) {
            self.bytes -= size(&slot.1, Some(&old));
            self.expiries.remove(&(old.expires_ms, slot.1.clone()));
        }
        if let Some(item) = item {
            self.bytes += size(&slot.1, Some(&item));
            self.expiries.insert((item.expires_ms, slot.1.clone()));
            self.items.insert(slot, item);
        }
    }

    fn write(&mut self, key: &[u8], item: Option<StoredKey>, effects: &mut Effects) {
        // A slice would keep the whole request in memory.
        let key = Bytes::copy_from_slice(key);
        self.replay(KeyRecord(key.clone(), item.clone()));
        effects.records.push(KeyRecord(key, item));
    }

    pub(crate) fn read(
        &self,
        keys: &[Bytes],
        with_values: bool,
        now: Now,
    ) -> Result<Vec<KeyItem>, BrokerError> {
        let items = Vec::from_iter(keys.iter().map(|key| self.describe(key, with_values, now)));
        match items.iter().map(|it| it.value.len()).sum::<usize>() > MAX_REPLY_BYTES {
            true => Err(invalid("the values exceed 16 MiB: ask for fewer keys")),
            false => Ok(items),
        }
    }

    /// Returns whether the value was set, and the previous item.
    pub(crate) fn replace(
        &mut self,
        key: &Bytes,
        (set, token): (SetKey, u64),
        now: Now,
        effects: &mut Effects,
    ) -> Result<(bool, KeyItem), BrokerError> {
        let is_repeated = self.get(key, now).is_some_and(|it| it.token == token);
        let previous = match set.if_exists {
            Some(false) if is_repeated => KeyItem::default(),
            _ if is_repeated && set.returns_value => {
                let message = "a failover has lost the previous value of the key";
                return Err(BrokerError::indefinite(Reason::Internal, message));
            }
            _ => self.describe(key, set.returns_value, now),
        };
        Ok((self.set(key, (set, token), now, effects)?, previous))
    }

    pub(crate) fn remove(&mut self, key: &Bytes, now: Now, effects: &mut Effects) -> bool {
        let exists = self.get(key, now).is_some();
        if exists {
            self.write(key, None, effects);
        }
        exists
    }

    fn describe(&self, key: &Bytes, with_value: bool, now: Now) -> KeyItem {
        let item = self.get(key, now);
        KeyItem {
            ttl_ms: item.map(|it| it.expires_ms - now.wall.get()),
            value: item
                .filter(|_| with_value)
                .map(|it| it.value.clone())
                .unwrap_or_default(),
            ..KeyItem::default()
        }
    }

    fn set(
        &mut self,
        key: &Bytes,
        (set, token): (SetKey, u64),
        now: Now,
        effects: &mut Effects,
    ) -> Result<bool, BrokerError> {
        let old = self.get(key, now);
        // A repeated `SET NX` must not take its own value for that of another client.
        if old.is_some_and(|it| it.token == token) {
            return Ok(true);
        }
        if set.if_exists.is_some_and(|wanted| wanted != old.is_some()) {
            return Ok(false);
        }
        let expires_ms = set
            .expiry
            .map(|it| end_of(it, now))
            .or(old.map(|it| it.expires_ms));
        let item = StoredKey {
            value: Bytes::copy_from_slice(&set.value),
            expires_ms: expires_ms
                .ok_or_else(|| invalid("a new key needs an expiry: use EX instead of KEEPTTL"))?,
            token,
        };
        let growth = size(key, Some(&item)).saturating_sub(size(key, old));
        if growth > 0 && self.bytes + growth > self.max_bytes {
            return Err(full(format!(
                "the key store is full with {} keys in {} MiB, and evicts none: use shorter expiries, delete keys, or raise --memory",
                self.items.len(),
                self.bytes >> 20
            )));
        }
        self.write(key, Some(item), effects);
        Ok(true)
    }

    pub(crate) fn expire(
        &mut self,
        key: &Bytes,
        expire: ExpireKey,
        now: Now,
        effects: &mut Effects,
    ) -> bool {
        let expires_ms = end_of(expire.expiry.unwrap_or_default(), now);
        let Some(old) = self.get(key, now).filter(|old| match expire.if_later {
            Some(true) => expires_ms > old.expires_ms,
            Some(false) => expires_ms < old.expires_ms,
            None => true,
        }) else {
            return false;
        };
        let item = (expires_ms > now.wall.get()).then(|| StoredKey {
            expires_ms,
            ..old.clone()
        });
        self.write(key, item, effects);
        true
    }

    /// Keys with the same position are on the same page.
    pub(crate) fn scan(&self, scan: ScanKeys, now: Now) -> (u64, Vec<KeyItem>) {
        let (mut keys, mut last) = (Vec::new(), 0);
        for (seen, ((position, key), item)) in
            (0..).zip(self.items.range((scan.cursor, Bytes::new())..))
        {
            if seen >= scan.count.max(1) && *position > last {
                return (*position, keys);
            }
            last = *position;
            if item.expires_ms > now.wall.get() {
                keys.push(KeyItem {
                    key: key.clone(),
                    ..KeyItem::default()
                });
            }
        }
        (0, keys)
    }

    pub(crate) fn schedule(&mut self, now: Now) {
        if let Some((first, _)) = self.expiries.first() {
            let (min, max) = SWEEP_INTERVAL_MS;
            let wait = first.saturating_sub(now.wall.get()).clamp(min, max);
            let due = now.elapsed + Duration::from_millis(wait as u64);
            self.next_sweep = Some(self.next_sweep.map_or(due, |it| it.min(due)));
        }
    }
}

impl StateMachine for KeyStore {
    type Record = KeyRecord;
    type Reply = ();
    /// The store was loaded, or keys have expired.
    type Notification = ();

    fn replay(&mut self, KeyRecord(key, item): KeyRecord) {
        self.logged_bytes += size(&key, item.as_ref()).max(key.len() + 16);
        self.put(key, item);
    }

    fn on_loaded(&mut self, now: Now, _: Arc<TopicsView>, effects: &mut Effects) {
        self.tick(now, effects);
    }

    fn topics_changed(&mut self, _: Now, _: Arc<TopicsView>, _: &mut Effects) {}

    fn next_deadline(&self) -> Option<Duration> {
        self.next_sweep
    }

    fn tick(&mut self, now: Now, effects: &mut Effects) {
        // The next rewrite makes the removal permanent, so it needs a confirmed time.
        let expired = self
            .expiries
            .iter()
            .take_while(|it| now.confirmed && it.0 <= now.wall.get());
        let expired = Vec::from_iter(expired.take(SWEEP_KEYS).map(|it| it.1.clone()));
        self.next_sweep = (expired.len() == SWEEP_KEYS).then_some(now.elapsed);
        expired.into_iter().for_each(|key| self.put(key, None));
        self.schedule(now);
        effects.notifications.push(());
    }
}

impl Rewritten for KeyStore {
    fn sizes(&self) -> (usize, usize) {
        (self.logged_bytes, self.bytes)
    }

    fn rewrite(&mut self, after: Option<Bytes>, effects: &mut Effects) -> Option<Bytes> {
        if after.is_none() {
            self.logged_bytes = 0;
        }
        let from = after.map_or(Bound::Unbounded, |key| Bound::Excluded(slot(key)));
        let limit = self.logged_bytes + REWRITE_BYTES;
        for ((_, key), item) in self.items.range((from, Bound::Unbounded)) {
            effects
                .records
                .push(KeyRecord(key.clone(), Some(item.clone())));
            self.logged_bytes += size(key, Some(item));
            if self.logged_bytes >= limit {
                return Some(key.clone());
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::TimestampMs;
    use quipu_proto::peer::v1::KeyExpiry;

    use super::*;

    fn at(ms: u64, confirmed: bool) -> Now {
        let (elapsed, wall) = (Duration::from_millis(ms), TimestampMs::new(ms as i64));
        Now {
            elapsed,
            wall,
            confirmed,
        }
    }

    fn set_new(
        store: &mut KeyStore,
        key: &str,
        token: u64,
        effects: &mut Effects,
    ) -> Result<u64, BrokerError> {
        let set = SetKey {
            value: vec![0; 100_000].into(),
            expiry: Some(KeyExpiry {
                ms: 5000,
                is_absolute: false,
            }),
            if_exists: Some(false),
            returns_value: true,
        };
        let (key, now) = (Bytes::from(key.to_owned()), at(0, true));
        let (is_set, previous) = store.replace(&key, (set, token), now, effects)?;
        store.schedule(now);
        assert_eq!(previous.ttl_ms.is_none(), is_set);
        Ok(is_set.into())
    }

    #[test]
    fn only_the_request_that_has_set_a_new_key_succeeds_again() {
        let (mut store, mut effects) = (KeyStore::new(1 << 20), Effects::default());
        let counts = [1, 2, 1].map(|token| set_new(&mut store, "a", token, &mut effects).unwrap());
        assert_eq!((counts, effects.records.len()), ([1, 0, 1], 1));
    }

    #[test]
    fn full_store_refuses_keys_until_a_confirmed_time_expires_some() {
        let (mut store, mut effects) = (KeyStore::new(150_000), Effects::default());
        set_new(&mut store, "a", 1, &mut effects).unwrap();
        assert_eq!(store.next_deadline(), Some(Duration::from_secs(5)));
        for (now, has_room) in [
            (at(4999, true), false),
            (at(5000, false), false),
            (at(5000, true), true),
        ] {
            store.tick(now, &mut effects);
            assert_eq!(set_new(&mut store, "b", 2, &mut effects).is_ok(), has_room);
        }
    }

    #[test]
    fn rewrite_with_changes_between_its_steps_restores_the_keys() {
        let (mut store, mut effects) = (KeyStore::new(usize::MAX), Effects::default());
        for key in 0..40 {
            set_new(&mut store, &key.to_string(), 1, &mut Effects::default()).unwrap();
        }
        let (mut after, mut steps) = (store.rewrite(None, &mut effects), 0);
        while after.is_some() {
            steps += 1;
            store.write(steps.to_string().as_bytes(), None, &mut effects);
            set_new(&mut store, &format!("new {steps}"), 1, &mut effects).unwrap();
            after = store.rewrite(after, &mut effects);
        }
        let mut loaded = KeyStore::new(0);
        for (key, value) in effects.records.iter().map(KeyRecord::encode) {
            loaded.replay(
                KeyRecord::decode(Some(&key), value.as_deref())
                    .unwrap()
                    .unwrap(),
            );
        }
        assert!(steps > 3 && loaded.items == store.items && loaded.bytes == store.bytes);
    }
}
