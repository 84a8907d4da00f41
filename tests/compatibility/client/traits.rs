//! The traits and the generic aliases of the releases, as a program uses them.

use super::*;

// Release 40231c5.

const _: fn(Result<u8>) -> std::result::Result<u8, Error> = |it| it;
const _: fn(Result<u8, String>) -> std::result::Result<u8, String> = |it| it;

struct Custom;

impl Handler for Custom {
    async fn handle(&self, _: Arc<Work>) -> Result<(), Failure> {
        any()
    }
}

function! { [H: Handler] H::handle: async fn(it: &H, work: Arc<Work>) -> Result<(), Failure> }
implements! { [F: Fn(Arc<Work>) -> D + Send + Sync + 'static,
D: Future<Output = Result<(), Failure>> + Send] F: Handler }
implements! { [E: std::error::Error + Send + Sync + 'static] E: Into<Failure> }

impl RebalanceListener for Custom {}

struct Listener40231c5;

impl RebalanceListener for Listener40231c5 {
    fn assigned(&self, _: &[TopicPartition]) {}

    fn revoked<'a>(&'a self, _: &'a [TopicPartition]) -> BoxFuture<'a, ()> {
        any()
    }

    fn lost(&self, _: &[TopicPartition]) {}
}

// Release bbb5521.

struct ListenerBbb5521;

impl RebalanceListener for ListenerBbb5521 {
    fn on_partitions_assigned(&self, _: &[TopicPartition]) {}

    fn on_partitions_revoked<'a>(&'a self, _: &'a [TopicPartition]) -> BoxFuture<'a, ()> {
        any()
    }

    fn on_partitions_lost(&self, _: &[TopicPartition]) {}
}
