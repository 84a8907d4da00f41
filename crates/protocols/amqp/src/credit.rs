//! The prefetch limits of consumers and channels.

use tokio::sync::watch;

/// Counts the unacknowledged deliveries against a limit.
#[derive(Debug, Default)]
pub(crate) struct Credit(watch::Sender<Usage>);

#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    /// 0 means no limit.
    limit: u32,
    used: u32,
}

impl Usage {
    fn free(self) -> u32 {
        if self.limit == 0 {
            u32::MAX
        } else {
            self.limit.saturating_sub(self.used)
        }
    }
}

impl Credit {
    pub(crate) fn set_limit(&self, limit: u16) {
        self.0.send_modify(|it| it.limit = limit.into());
    }

    pub(crate) fn has_free(&self) -> bool {
        self.0.borrow().free() > 0
    }

    pub(crate) async fn is_free(&self) {
        // The sender is `self`.
        drop(self.0.subscribe().wait_for(|it| it.free() > 0).await);
    }

    /// Takes as much as is free, up to `most`.
    pub(crate) fn take(&self, most: u32) -> u32 {
        let mut taken = 0;
        self.0.send_if_modified(|it| {
            taken = it.free().min(most);
            it.used += taken;
            false
        });
        taken
    }

    pub(crate) fn give_back(&self, count: u32) {
        self.0.send_if_modified(|it| {
            let was_used_up = it.free() == 0;
            assert!(count <= it.used, "{count} of {} deliveries end", it.used);
            it.used -= count;
            was_used_up
        });
    }
}
