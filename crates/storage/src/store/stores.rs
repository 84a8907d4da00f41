//! The data directories of a node. Each is a store with its own write-ahead log and threads.

use std::{collections::HashMap, path::PathBuf, sync::Arc};

use parking_lot::Mutex;
use quipu_model::{PartitionKey, TopicConfig};
use uuid::Uuid;

use super::{
    Store,
    directories::{Directories, FurtherDirectory},
};
use crate::{
    PartitionLog,
    error::{OpenError, StorageFailure},
    io::is_disk_full,
};

/// The stores of a node. A partition is in one of them. Clones share the stores.
#[derive(Clone, Debug)]
pub struct Stores(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// Never empty.
    members: Vec<Member>,
    /// Held while a partition is created or removed, so that it is never in two stores.
    lifecycle: Mutex<()>,
}

#[derive(Debug)]
struct Member {
    /// The path for errors.
    root: PathBuf,
    store: Arc<Store>,
}

impl Member {
    fn id(&self) -> Uuid {
        Uuid::from_bytes(self.store.directory_id())
    }

    fn directories(&self) -> Result<Directories, OpenError> {
        Directories::read(&self.store, &self.root)
    }

    fn refusal(&self, problem: &str) -> OpenError {
        OpenError::WrongDirectories(format!("data directory {} {problem}", self.root.display()))
    }
}

impl From<Arc<Store>> for Stores {
    /// Uses a store alone, without checking for other directories of its node.
    fn from(store: Arc<Store>) -> Self {
        let root = PathBuf::new();
        Self::of(vec![Member { root, store }])
    }
}

impl Stores {
    fn of(members: Vec<Member>) -> Self {
        let lifecycle = Mutex::default();
        Self(Arc::new(Inner { members, lifecycle }))
    }

    /// Combines the stores of a node, with their paths, and begins a revision. An empty directory
    /// becomes part of the node. Blocks.
    ///
    /// # Errors
    /// Returns an error if a directory of the node is missing or an older copy, if a directory
    /// belongs to another node, or if a disk fails.
    pub fn open(
        first: (PathBuf, Store),
        further: Vec<(PathBuf, Store)>,
    ) -> Result<Self, OpenError> {
        let members = [first].into_iter().chain(further);
        let members = members.map(|(root, store)| Member {
            root,
            store: Arc::new(store),
        });
        let stores = Self::of(members.collect());
        let new = stores.check()?;
        for member in &new {
            let directories = Directories {
                first: Some(stores.0.members[0].id()),
                further: Vec::new(),
            };
            directories.write(&member.store, &member.root)?;
        }
        stores.advance_revisions(!new.is_empty())?;
        Ok(stores)
    }

    /// Returns the directories that are new to the node.
    fn check(&self) -> Result<Vec<&Member>, OpenError> {
        let (first, further) = (&self.0.members[0], &self.0.members[1..]);
        let known = first.directories()?;
        if known.first.is_some() {
            return Err(first.refusal(
                "is not the first one of its node: give all of the node's directories, with the original one first",
            ));
        }
        for FurtherDirectory { id, revision, path } in &known.further {
            let Some(member) = further.iter().find(|member| member.id() == *id) else {
                return Err(first.refusal(&format!(
                    "needs its further directory, which was {}: mount that disk and add it with --data-dir; if the disk is lost, replace the node",
                    path.display()
                )));
            };
            let revisions = super::read_revisions(&*member.store.context.disk)?;
            if !revisions.is_some_and(|revisions| revisions.includes(*revision)) {
                return Err(member.refusal(
                    "is an older copy than the first directory: restore all directories of the node from the same time, or replace the node",
                ));
            }
        }
        let mut new = Vec::new();
        for (index, member) in further.iter().enumerate() {
            if self.0.members[..=index]
                .iter()
                .any(|it| it.id() == member.id())
            {
                return Err(member.refusal("is a copy of another one in the list: remove the copy"));
            }
            if known.further.iter().any(|known| known.id == member.id()) {
                continue;
            }
            let owner = member.directories()?.first;
            if owner.is_some_and(|id| id != first.id()) || !member.store.partitions().is_empty() {
                return Err(member.refusal(&format!(
                    "has data that does not belong to {}: give the node's original directory first, and add only empty ones",
                    first.root.display()
                )));
            }
            new.push(member);
        }
        Ok(new)
    }

    /// See [`Store::begin_revision`]. The first directory remembers the revisions of the others.
    pub fn begin_revision(&self) -> Result<(), OpenError> {
        self.advance_revisions(false)
    }

    fn advance_revisions(&self, has_new_members: bool) -> Result<(), OpenError> {
        let mut directories = Directories::default();
        for member in &self.0.members[1..] {
            member.store.begin_revision()?;
            let revisions = member.store.revisions();
            let revisions = revisions.ok_or_else(|| member.refusal("is full: free some space"))?;
            directories.further.push(FurtherDirectory {
                id: member.id(),
                revision: revisions.newest(),
                path: member.root.clone(),
            });
        }
        if !directories.further.is_empty() {
            match directories.write(self.first(), &self.0.members[0].root) {
                // A node with a full disk must start. The list is only less recent then.
                Err(OpenError::Io { error, .. }) if is_disk_full(&error) && !has_new_members => {}
                written => written?,
            }
        }
        self.first().begin_revision()
    }

    /// Returns the store that identifies the node, and remembers its peers.
    pub fn first(&self) -> &Arc<Store> {
        &self.0.members[0].store
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Store>> {
        self.0.members.iter().map(|member| &member.store)
    }

    fn holder(&self, key: PartitionKey) -> Option<&Arc<Store>> {
        self.all().find(|store| store.partition(key).is_some())
    }

    /// Returns the log of a partition, or `None` if no store contains the partition.
    pub fn partition(&self, key: PartitionKey) -> Option<Arc<PartitionLog>> {
        self.all().find_map(|store| store.partition(key))
    }

    /// Returns the keys of all partitions, in no particular order.
    pub fn partitions(&self) -> Vec<PartitionKey> {
        self.all().flat_map(|store| store.partitions()).collect()
    }

    /// Like [`Store::create_partition`]. Also returns the store of the partition.
    pub fn create_partition(
        &self,
        key: PartitionKey,
        config: TopicConfig,
    ) -> Result<(Arc<Store>, Arc<PartitionLog>), OpenError> {
        // The start of an existing partition does not wait for the removal of another one.
        if let Some((store, log)) = self.all().find_map(|it| Some((it, it.partition(key)?))) {
            log.set_config(config);
            return Ok((Arc::clone(store), log));
        }
        let _alone = self.0.lifecycle.lock();
        let store = self.holder(key);
        let store = store.unwrap_or_else(|| &self.0.members[self.rooms().take()].store);
        Ok((Arc::clone(store), store.create_partition(key, config)?))
    }

    /// Creates those of the partitions that no store contains. See [`Store::create_partitions`].
    pub fn create_partitions(
        &self,
        partitions: &[(PartitionKey, TopicConfig)],
    ) -> Result<(), OpenError> {
        let _alone = self.0.lifecycle.lock();
        let (mut rooms, mut placed) = (self.rooms(), HashMap::<_, Vec<_>>::new());
        for new in partitions.iter().filter(|it| self.holder(it.0).is_none()) {
            placed.entry(rooms.take()).or_default().push(new.clone());
        }
        for (index, store) in self.all().enumerate() {
            if let Some(new) = placed.get(&index) {
                store.create_partitions(new)?;
            }
        }
        Ok(())
    }

    fn rooms(&self) -> Rooms {
        let room = |store: &Arc<Store>| Room {
            is_usable: store.has_free_space(),
            free_bytes: store.context.disk.free_bytes().unwrap_or_default(),
            partitions: store.partitions.read().len() as u64,
        };
        Rooms(self.all().map(room).collect())
    }

    /// See [`Store::remove_partition`].
    pub fn remove_partition(&self, key: PartitionKey) -> Result<(), StorageFailure> {
        let _alone = self.0.lifecycle.lock();
        let store = self.holder(key);
        store.map_or(Ok(()), |store| store.remove_partition(key))
    }

    /// Returns whether every store has space. See [`Store::has_free_space`].
    pub fn has_free_space(&self) -> bool {
        self.all().all(|store| store.has_free_space())
    }

    /// Returns the failure of a store. After a failure, the node must stop.
    pub fn failure(&self) -> Option<StorageFailure> {
        self.all().find_map(|store| store.failure())
    }

    /// Adds a function that is called when a store fails. See [`Store::on_failure`].
    pub fn on_failure(&self, f: impl FnOnce(StorageFailure) + Clone + Send + 'static) {
        for Member { root, store } in &self.0.members {
            let (root, f) = (root.clone(), f.clone());
            store.on_failure(Box::new(move |mut failure| {
                failure.path = root.join(failure.path);
                f(failure);
            }));
        }
    }

    /// Closes all stores, also if one fails. See [`Store::close`].
    pub fn close(&self) -> Result<(), StorageFailure> {
        let closed: Vec<_> = self.all().map(|store| store.close()).collect();
        closed.into_iter().collect()
    }
}

struct Room {
    is_usable: bool,
    free_bytes: u64,
    partitions: u64,
}

/// The room of each store.
struct Rooms(Vec<Room>);

impl Rooms {
    /// Returns the index of the store with the most free space for each of its partitions, and
    /// counts one more there. Free space alone would put all partitions of a new topic on one disk.
    fn take(&mut self) -> usize {
        // The node's first partition is the cluster metadata, which stays with its identity.
        let is_first = self.0.iter().all(|room| room.partitions == 0);
        let rooms = self.0.iter_mut().enumerate().rev();
        let best = rooms.max_by_key(|(_, room)| {
            (!is_first).then_some((room.is_usable, room.free_bytes / (room.partitions + 1)))
        });
        best.map_or(0, |(index, room)| {
            room.partitions += 1;
            index
        })
    }
}
