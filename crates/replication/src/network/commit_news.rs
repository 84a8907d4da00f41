//! Decides when a follower learns of commits. A follower that applies entries needs two more task
//! switches, and usually has no reader that would gain from it.

use std::time::Duration;

use quipu_model::LogId;
use quipu_storage::Payload;
use tokio::time::Instant;

use crate::protocol::messages::AppendRequest;

/// Batches carry a newer commit at most this often. Heartbeats always carry the newest.
const INTERVAL: Duration = Duration::from_millis(100);

/// What a stream of appends has told its follower.
#[derive(Debug, Default)]
pub(crate) struct CommitNews {
    /// The commit that batches carry, and since when. `None` after other entries.
    told: Option<(Option<LogId>, Instant)>,
}

impl CommitNews {
    /// Returns the request to send, or `None` if its only news can wait.
    pub(crate) fn ration(&mut self, mut request: AppendRequest) -> Option<AppendRequest> {
        match request.entries.last().map(|it| &it.payload) {
            // A message of its own would double the messages of a batch.
            None => return self.told.is_none().then_some(request),
            Some(Payload::Control(_)) => self.told = None,
            Some(Payload::Batch(_) | Payload::Stamped(_)) => {
                let now = Instant::now();
                self.told.take_if(|(_, at)| now - *at >= INTERVAL);
                request.committed = self.told.get_or_insert((request.committed, now)).0;
            }
        }
        Some(request)
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::{Term, Vote};
    use quipu_storage::{ControlKind, LogEntry};

    use super::*;
    use crate::{
        protocol::type_config::control,
        tests::{NODE, plain_batch},
    };

    #[tokio::test(start_paused = true)]
    async fn only_the_commits_of_batches_wait() {
        let (mut news, mut index) = (CommitNews::default(), 0);
        let mut tell = |payload: Option<Payload>| {
            index += 1;
            let (id, term) = (LogId::new(1, index), Term::new(1));
            let request = news.ration(AppendRequest {
                leader: Vote {
                    term,
                    node: NODE,
                    committed: true,
                },
                previous: None,
                committed: Some(id),
                entries: Vec::from_iter(payload.map(|payload| LogEntry { id, payload })),
            });
            Some(request?.committed?.index.get())
        };
        let batch = || Some(Payload::Stamped(plain_batch(1)));
        let told = [None, batch(), None, batch()].map(&mut tell);
        assert_eq!(told, [Some(1), Some(2), None, Some(2)]);
        tokio::time::advance(INTERVAL).await;
        let blank = Some(control(ControlKind::Blank, bytes::Bytes::new()));
        assert_eq!([batch(), blank, None].map(tell), [5, 6, 7].map(Some));
    }
}
