//! The requests that a node still has to withdraw, and the file that keeps them during a restart.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    string::FromUtf8Error,
    sync::{Arc, Weak},
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use parking_lot::Mutex;
use quipu_keyspace::{Command, Request};
use quipu_replication::blocking;
use quipu_storage::{StorageFailure, Store, io::is_disk_full};
use tokio::time::sleep;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::room::{Claim, Room};

const FILE: &str = "withdrawals";
/// This fits into the space that a store reserves.
const RESERVED_BYTES: usize = 3 << 20;
const FULL_DISK_BACKOFF: Duration = Duration::from_secs(5);
/// The most that a packed request, a step or a command, and a word take beside their contents.
const REQUEST_BYTES: usize = 64;
const PART_BYTES: usize = 24;
const WORD_BYTES: usize = 5;

pub(crate) struct Withdrawals {
    table: Mutex<Table>,
    pub(crate) room: Arc<Room>,
}

#[derive(Default)]
struct Table {
    requests: BTreeMap<u64, (Arc<Request>, Vec<Arc<Claim>>)>,
    /// The lines of the file, which the next stop must replace.
    loaded: Vec<Weak<Request>>,
}

/// A request with its id for [`Withdrawals::remove`].
pub(crate) type Entry = (u64, Arc<Request>);

impl Table {
    fn add(&mut self, request: Arc<Request>, claims: Vec<Arc<Claim>>) -> Entry {
        let id = self.requests.last_key_value().map_or(0, |(it, _)| it + 1);
        self.requests.insert(id, (Arc::clone(&request), claims));
        (id, request)
    }

    /// Returns the number of unfinished requests that an earlier stop has stored.
    fn count_in_file(&self) -> usize {
        let loaded = BTreeSet::from_iter(self.loaded.iter().map(Weak::as_ptr));
        let requests = self.requests.values().map(|it| Arc::as_ptr(&it.0));
        requests.filter(|it| loaded.contains(it)).count()
    }

    fn lines(&self) -> Vec<String> {
        self.requests.values().map(|it| line(&it.0)).collect()
    }
}

impl Withdrawals {
    pub(crate) fn new(room: Arc<Room>) -> Self {
        let table = Mutex::default();
        Self { table, room }
    }

    /// The claims must cover the line of the request.
    pub(crate) fn add(&self, request: Arc<Request>, claims: Vec<Arc<Claim>>) -> Entry {
        self.table.lock().add(request, claims)
    }

    pub(crate) fn remove(&self, id: u64) {
        self.table.lock().requests.remove(&id);
    }

    /// Adds the requests of the file. It stays, because the node can crash before it is done.
    ///
    /// Damage gives up only its own lines. The node has other data, and must start.
    pub(crate) async fn load(&self, store: &Arc<Store>) -> Vec<Entry> {
        let shared = Arc::clone(store);
        let read = blocking(store, move || shared.read_note(FILE)).await;
        let text = read.unwrap_or_else(|it| Err(it.into())).or_else(lossy);
        let text = text.inspect_err(|error| tracing::error!(
            %error,
            "the file `{FILE}` cannot be read, so the jobs that Redis clients were popping at the last stop are not returned: check the disk"
        ));
        let (requests, damaged) = parse_all(&text.ok().flatten().unwrap_or_default());
        if let Some(first_line) = damaged.first() {
            tracing::error!(
                lines = damaged.len(),
                first_line,
                "the file `{FILE}` is damaged, so some jobs that Redis clients were popping at the last stop are not returned: check the disk"
            );
        }
        let mut table = self.table.lock();
        let entries = Vec::from_iter(requests.into_iter().map(|it| {
            let claim = self.room.owe(line(&it).len());
            table.add(Arc::new(it), vec![Arc::new(claim)])
        }));
        table.loaded = entries.iter().map(|it| Arc::downgrade(&it.1)).collect();
        entries
    }

    /// Empties the file. A stop waits for `hold`, so this write cannot replace that of the stop.
    pub(crate) async fn clear_file(store: &Arc<Store>, hold: TaskTrackerToken) -> io::Result<()> {
        let shared = Arc::clone(store);
        let clearing = move || {
            let _hold = hold;
            shared.write_vital_note(FILE, "")
        };
        blocking(store, clearing).await?
    }

    /// A file system that copies on write can lack space even for the room. The stop then waits,
    /// because this process can have the only copy of a job.
    pub(crate) async fn save(&self, store: &Arc<Store>) -> Result<(), StorageFailure> {
        loop {
            match self.try_to_save(store).await {
                Err(failure) if is_disk_full(&failure.error) => tracing::error!(
                    needed_bytes = self
                        .table
                        .lock()
                        .lines()
                        .iter()
                        .map(String::len)
                        .sum::<usize>(),
                    "the stop waits, because the disk has no room for jobs that Redis clients were popping: free some space in the first data directory; a kill or a second signal loses these jobs"
                ),
                saved => return saved,
            }
            sleep(FULL_DISK_BACKOFF).await;
        }
    }

    async fn try_to_save(&self, store: &Arc<Store>) -> Result<(), StorageFailure> {
        let (lines, in_file) = {
            let table = self.table.lock();
            if table.requests.is_empty() && table.loaded.is_empty() {
                return Ok(());
            }
            (table.lines(), table.count_in_file())
        };
        let (requests, shared) = (lines.len(), Arc::clone(store));
        let room = Arc::clone(&self.room);
        let written = blocking(store, move || {
            let text = lines.concat();
            let mut written = shared.write_note(FILE, &text);
            if written.as_ref().is_err_and(is_disk_full) && !text.is_empty() {
                written = room.turn_into(FILE, &text);
            }
            match written.as_ref().is_err_and(is_disk_full) {
                true => write_most(lines, in_file > 0, |it| shared.write_vital_note(FILE, it)),
                false => written,
            }
        })
        .await;
        written
            .unwrap_or_else(|it| Err(it.into()))
            // Finished withdrawals that stay in the file have no effect.
            .or_else(|error| (requests == in_file).then_some(()).ok_or(error))
            .map_err(|error| StorageFailure {
                operation: "jobs that Redis clients were popping may be lost: storing their pops",
                path: FILE.into(),
                error: Arc::new(error),
            })?;
        if requests == 0 {
            return Ok(());
        }
        tracing::warn!(
            requests,
            "pops of Redis clients are unanswered, and the next start of this node returns their jobs: start it again before you remove or replace it"
        );
        Ok(())
    }
}

/// Writes the shortest lines if the disk has no room for all, and still fails. They must not
/// replace a file whose jobs have not returned.
fn write_most(
    mut lines: Vec<String>,
    is_file_needed: bool,
    mut write: impl FnMut(&str) -> io::Result<()>,
) -> io::Result<()> {
    let written = write(&lines.concat());
    if !is_file_needed && written.as_ref().is_err_and(is_disk_full) {
        lines.sort_by_key(String::len);
        let mut bytes = 0;
        lines.retain(|it| {
            bytes += it.len();
            bytes <= RESERVED_BYTES
        });
        write(&lines.concat())?;
    }
    written
}

/// Returns a bound for the line of a request. `parts` counts its steps and its commands, and
/// `commands` has those that keep their words.
pub(crate) fn max_line_bytes<'a>(
    parts: usize,
    commands: impl Iterator<Item = &'a Command>,
) -> usize {
    let words = commands.flat_map(Command::words);
    let bytes: usize = words.map(|it| WORD_BYTES + it.len()).sum();
    (REQUEST_BYTES + parts * PART_BYTES + bytes).div_ceil(3) * 4 + "01234567 \n".len()
}

fn line(request: &Request) -> String {
    let packed = request.pack();
    format!(
        "{:08x} {}\n",
        crc32fast::hash(&packed),
        STANDARD.encode(&packed)
    )
}

/// Accepts bytes that are no text, so that the other lines are read.
fn lossy(error: io::Error) -> io::Result<Option<String>> {
    let invalid = error.downcast::<FromUtf8Error>()?;
    Ok(Some(String::from_utf8_lossy(invalid.as_bytes()).into()))
}

/// Returns the requests, and the numbers of the damaged lines.
fn parse_all(text: &str) -> (Vec<Request>, Vec<usize>) {
    let (mut requests, mut damaged) = (Vec::new(), Vec::new());
    let lines = (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim));
    for (number, line) in lines.filter(|(_, line)| !line.is_empty()) {
        match parse(line) {
            Some(request) => requests.push(request),
            None => damaged.push(number),
        }
    }
    (requests, damaged)
}

fn parse(line: &str) -> Option<Request> {
    let (crc, text) = line.split_once(' ')?;
    let packed = STANDARD.decode(text).ok()?;
    let is_intact = u32::from_str_radix(crc, 16) == Ok(crc32fast::hash(&packed));
    is_intact.then(|| Request::unpack(packed.into()))?
}

#[cfg(test)]
mod tests {
    use quipu_keyspace::{Origin, Step};

    use super::*;
    use crate::state::numbers::Numbers;

    #[test]
    fn line_keeps_its_request_and_damage_is_noticed() {
        let pop = Command::new(3, vec!["lpop".into(), "a b\n".into()]).unwrap();
        let request = Request {
            origin: Numbers::new(7).take(1),
            steps: vec![Step::Command(pop)],
            is_worker: false,
            due: Default::default(),
        };
        let line = line(&request).trim_end().to_owned();
        assert_eq!(parse(&line).unwrap().pack(), request.pack());
        let edited = format!("\u{feff}{line}\r\n\n{line} \n");
        assert!(parse_all(&edited).1.is_empty());
        let (requests, damaged) = parse_all(&format!("{edited}x\n{line}"));
        assert_eq!((requests.len(), damaged), (3, vec![4]));
        for at in 0..line.len() {
            let other = if &line[at..=at] == "1" { "2" } else { "1" };
            let changed = [&line[..at], other, &line[at + 1..]].concat();
            assert!(parse(&changed).or(parse(&line[..at])).is_none(), "{at}");
        }
    }

    #[test]
    fn bound_covers_the_line() {
        for (count, length) in [(0, 0), (1, 0), (1000, 0), (3, 1 << 16)] {
            let words = vec!["lpush".into(), "q".into(), vec![0; length].into()];
            let request = Request {
                origin: Origin {
                    session: u64::MAX,
                    number: u64::MAX,
                    confirmed_below: u64::MAX,
                    is_repeat: true,
                },
                steps: vec![Step::Command(Command::new(15, words).unwrap()); count],
                is_worker: true,
                due: Default::default(),
            };
            let commands = request.steps.iter().flat_map(Step::commands);
            assert!(line(&request).len() <= max_line_bytes(count, commands));
        }
    }

    #[test]
    fn large_reply_on_a_full_disk_loses_no_other_job() {
        for (is_file_needed, expected) in [(false, "short\n"), (true, "old\n")] {
            let mut file = "old\n".to_owned();
            let lines = vec!["x".repeat(RESERVED_BYTES), "short\n".to_owned()];
            let written = write_most(lines, is_file_needed, |text| {
                if text.len() > RESERVED_BYTES {
                    return Err(io::ErrorKind::StorageFull.into());
                }
                text.clone_into(&mut file);
                Ok(())
            });
            assert!(written.is_err());
            assert_eq!(file, expected);
        }
    }

    #[test]
    fn byte_that_is_no_text_names_its_line() {
        let invalid = String::from_utf8(b"\n\xff\n".into()).unwrap_err();
        let text = lossy(io::Error::other(invalid)).unwrap().unwrap();
        assert_eq!(parse_all(&text).1, [2]);
        assert!(lossy(io::ErrorKind::PermissionDenied.into()).is_err());
    }
}
