//! Returns the memory of replicas that have fallen asleep to the system.

use std::{convert::Infallible, hint::black_box, thread, time::Duration};

const INTERVAL: Duration = Duration::from_secs(10);

/// mimalloc releases its unused pages only after many further allocations, or when a thread ends
/// that has used it. An idle node does neither, and a direct call would need unsafe code.
pub(super) async fn release_periodically() -> Infallible {
    loop {
        tokio::time::sleep(INTERVAL).await;
        #[cfg(feature = "live-heap")]
        tracing::info!(
            "the live heap has {} KiB",
            crate::ALLOCATOR.allocated() >> 10
        );
        // Without a thread, the memory only stays for longer.
        #[allow(clippy::disallowed_methods, reason = "no simulator runs the allocator")]
        drop(thread::Builder::new().spawn(|| drop(black_box(Box::new(0_u8)))));
    }
}
