//! The data directories of a node. Each is a store with its own write-ahead log and threads.

use std::{
    collections::HashMap,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
};

use parking_lot::Mutex;
use quipu_model::{PartitionKey, TopicConfig};
use uuid::Uuid;

use super::{
    Revision, Store,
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

    fn begin_revision(&self) -> Result<Revision, OpenError> {
        self.store.begin_revision()?;
        let newest = self.store.revisions().map(|revisions| revisions.newest());
        newest.ok_or_else(|| self.refusal("is full: free some space"))
    }

    /// Checks that this directory has been in a revision that `other` remembers.
    fn check_includes(&self, revision: Revision, other: &Self) -> Result<(), OpenError> {
        match super::read_revisions(&*self.store.context.disk)? {
            Some(revisions) if revisions.includes(revision) => Ok(()),
            _ => Err(self.refusal(&format!(
                "is an older copy than {}: mount its latest state; if that is lost, keep the directories, and replace the node or restore all of them from one time elsewhere",
                other.root.display()
            ))),
        }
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

    /// Combines the stores of a node, with their paths, and begins a revision. `create` returns the
    /// stores of new directories. It is called only if the others are complete. Blocks.
    ///
    /// # Errors
    /// Returns an error if a directory of the node is missing or an older copy, if a directory
    /// belongs to another node, or if a disk fails.
    pub fn open<E: From<OpenError>>(
        first: (PathBuf, Store),
        further: Vec<(PathBuf, Store)>,
        create: impl FnOnce(&Store) -> Result<Vec<(PathBuf, Store)>, E>,
    ) -> Result<Self, E> {
        let member = |(root, store)| Member {
            root,
            store: Arc::new(store),
        };
        let mut members: Vec<_> = [first].into_iter().chain(further).map(member).collect();
        let known = check(&members)?;
        members.extend(create(&members[0].store)?.into_iter().map(member));
        let stores = Self::of(members);
        stores.advance_revisions(stores.0.members.len() > known + 1)?;
        Ok(stores)
    }

    /// See [`Store::begin_revision`]. The first directory and the others remember each other's
    /// revisions.
    pub fn begin_revision(&self) -> Result<(), OpenError> {
        self.advance_revisions(false)
    }

    fn advance_revisions(&self, has_new_members: bool) -> Result<(), OpenError> {
        let (first, further) = (&self.0.members[0], &self.0.members[1..]);
        if further.is_empty() {
            return first.store.begin_revision();
        }
        let write = |member: &Member, directories: Directories| {
            match directories.write(&member.store, &member.root) {
                // A node with a full disk must start. The file is only less recent then.
                Err(OpenError::Io { error, .. }) if is_disk_full(&error) && !has_new_members => {
                    Ok(())
                }
                written => written,
            }
        };
        let (of_first, mut listed) = (Some((first.id(), first.begin_revision()?)), Vec::new());
        for member in further {
            listed.push(FurtherDirectory {
                id: member.id(),
                revision: member.begin_revision()?,
                path: member.root.clone(),
            });
            write(
                member,
                Directories {
                    first: of_first,
                    further: Vec::new(),
                },
            )?;
        }
        write(
            first,
            Directories {
                first: None,
                further: listed,
            },
        )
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

    /// Returns the data directory that contains a partition.
    pub fn directory_of(&self, key: PartitionKey) -> Option<&PathBuf> {
        let mut members = self.0.members.iter();
        members
            .find(|it| it.store.partition(key).is_some())
            .map(|it| &it.root)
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

    /// Divides a rate of compaction among the stores. `None` restores the configured rates.
    pub fn set_compaction_rate(&self, bytes_per_second: Option<u64>) {
        let share = bytes_per_second.map(|rate| rate.div_ceil(self.0.members.len() as u64));
        for Store { context, .. } in self.all().map(Arc::as_ref) {
            let rate = share.unwrap_or(context.config.compaction_bytes_per_second);
            if context.compaction_rate.swap(rate, Ordering::Relaxed) != rate {
                context.wake_compactor();
            }
        }
    }

    /// Starts a checkpoint of each store in the background.
    pub fn request_checkpoint(&self) {
        self.all().for_each(|it| it.context.request_checkpoint());
    }

    /// Closes all stores, also if one fails. See [`Store::close`].
    pub fn close(&self) -> Result<(), StorageFailure> {
        let closed: Vec<_> = self.all().map(|store| store.close()).collect();
        closed.into_iter().collect()
    }
}

/// Checks that the members are the directories that the node has used, or empty ones. Returns the
/// number of further directories that the first one lists.
fn check(members: &[Member]) -> Result<usize, OpenError> {
    let (first, further) = (&members[0], &members[1..]);
    let known = first.directories()?;
    if known.first.is_some() {
        return Err(first.refusal(
            "is not the first one of its node: give all of the node's directories, with the original one first",
        ));
    }
    let is_given = |id| further.iter().any(|member| member.id() == id);
    let missing = known.further.iter().filter(|it| !is_given(it.id));
    let missing: Vec<_> = missing.map(|it| it.path.display().to_string()).collect();
    if !missing.is_empty() {
        return Err(first.refusal(&format!(
            "needs its further directory, which was {}: mount that disk and add it with --data-dir; if the disk is lost, replace the node",
            missing.join(", and ")
        )));
    }
    for (index, member) in further.iter().enumerate() {
        if let Some(same) = members[..=index].iter().find(|it| it.id() == member.id()) {
            return Err(member.refusal(&format!(
                "and {} are copies of one directory: give only the newer one",
                same.root.display()
            )));
        }
        let listed = known.further.iter().find(|known| known.id == member.id());
        match member.directories()?.first {
            Some((id, revision)) if id == first.id() => first.check_includes(revision, member)?,
            None if member.store.partitions().is_empty() => {}
            _ => {
                return Err(member.refusal(&format!(
                    "has data that does not belong to {}: give the node's original directory first, and add only empty ones",
                    first.root.display()
                )));
            }
        }
        if let Some(listed) = listed {
            member.check_includes(listed.revision, first)?;
        }
    }
    Ok(known.further.len())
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
