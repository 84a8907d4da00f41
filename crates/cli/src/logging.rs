//! Log lines on standard error.

mod events;

use std::sync::LazyLock;

use anyhow::Result;
use quipu_broker::EventLog;
use quipu_options::LogArgs;
use tracing_subscriber::{layer::SubscriberExt, util::SubscriberInitExt};

use self::events::EventLayer;

const AUDIT_TARGET: &str = "quipu::audit";

/// The recent warnings and errors of this process.
pub(crate) static EVENTS: LazyLock<EventLog> = LazyLock::new(EventLog::default);

/// With `has_audit_log`, the audit log is on at every level, unless the filter names its target.
pub(crate) fn init(args: &LogArgs, default: &str, has_audit_log: bool) -> Result<()> {
    let mut filter = args.filter(default)?;
    if has_audit_log && !filter.to_string().contains(AUDIT_TARGET) {
        filter = filter.add_directive(format!("{AUDIT_TARGET}=info").parse()?);
    }
    // openraft logs routine events as errors, such as a heartbeat of a replica that is stopping. A
    // node reports the failure of a replica itself.
    if !filter.to_string().contains("openraft") {
        filter = filter.add_directive("openraft=off".parse()?);
    }
    let subscriber = tracing_subscriber::registry().with(filter);
    subscriber
        .with(args.layer())
        .with(EventLayer(EVENTS.clone()))
        .init();
    Ok(())
}
