//! `quipu dev --ephemeral`: a node for the tests of an application.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, Permissions},
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use quipu_broker::BrokerConfig;
use tempfile::TempDir;

use crate::settings::NodeSettings;

/// The test has ended, so it needs no answers to its last requests.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);

/// The temporary directory of a node. Dropping it removes the directory.
pub(super) struct Ephemeral {
    directory: TempDir,
}

impl Ephemeral {
    /// Creates the directory. Adds it to the settings, and a free port for each missing address.
    pub(super) fn prepare(settings: &mut NodeSettings) -> Result<Self> {
        ensure!(
            settings.wal_dir.is_none(),
            "--ephemeral keeps all files in its temporary directory: remove --wal-dir, and unset QUIPU_WAL_DIR"
        );
        // The container image names a data directory, and has no other place to write to.
        let parent = match settings.data_dir.as_deref() {
            None => env::temp_dir(),
            Some([parent]) => parent.clone(),
            Some(_) => bail!("--ephemeral uses one directory: give --data-dir at most once"),
        };
        let directory = fs::create_dir_all(&parent).and_then(|()| {
            tempfile::Builder::new()
                .prefix("quipu-")
                .permissions(Permissions::from_mode(0o700))
                .tempdir_in(&parent)
        });
        let directory = directory.with_context(|| {
            format!(
                "cannot create a temporary directory in {}: choose another place with --data-dir",
                parent.display()
            )
        })?;
        settings.data_dir = Some(vec![directory.path().to_owned()]);

        let free = SocketAddr::from(([127, 0, 0, 1], 0));
        for addresses in [&mut settings.kafka_listen, &mut settings.grpc_listen] {
            addresses.get_or_insert_with(|| free.into());
        }
        for address in [
            &mut settings.http_listen,
            &mut settings.sqs_listen,
            &mut settings.amqp_listen,
            &mut settings.redis_listen,
            &mut settings.schema_listen,
        ] {
            address.get_or_insert(free);
        }
        Ok(Self { directory })
    }

    /// Makes the node quick to start and to stop, and small on disk.
    pub(super) fn shrink(config: &mut BrokerConfig) {
        config.fit_to_tests();
        config.shutdown_grace = SHUTDOWN_GRACE;
    }

    /// Returns one line of JSON with these fields and the directory.
    pub(super) fn describe(&self, fields: impl IntoIterator<Item = (String, String)>) -> String {
        let mut fields = BTreeMap::from_iter(fields);
        let directory = self.directory.path().display().to_string();
        fields.insert("data_dir".to_owned(), directory);
        format!("{}\n", serde_json::Value::from_iter(fields))
    }
}
