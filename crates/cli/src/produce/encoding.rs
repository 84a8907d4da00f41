//! Encodes JSON values with a registered schema.

use anyhow::{Context, Result};
use clap::Args;
use quipu_client::Client;
use quipu_decode::{Encoder, time::Zone};
use quipu_options::cluster_registry;

const HEADING: &str = "Schema options";

#[derive(Debug, Args)]
pub(super) struct EncodeArgs {
    /// Encode each value from JSON with the latest schema of the subject TOPIC-value
    #[arg(long, help_heading = HEADING)]
    pub(super) encode: bool,
    /// Another subject for --encode
    #[arg(long, value_name = "NAME", requires = "encode", help_heading = HEADING)]
    subject: Option<String>,
    /// The message for --encode, such as shop.Order [default: the first one of the schema]
    #[arg(long, value_name = "NAME", requires = "encode", help_heading = HEADING)]
    protobuf_message: Option<String>,
    /// The zone of times that name none, such as Europe/Berlin or -05:00 [default: UTC]
    #[arg(long, value_name = "ZONE", requires = "encode", allow_hyphen_values = true, help_heading = HEADING)]
    time_zone: Option<Zone>,
}

impl EncodeArgs {
    /// Returns `None` if values are stored as they are.
    pub(super) async fn encoder(&self, client: &Client, topic: &str) -> Result<Option<Encoder>> {
        if !self.encode {
            return Ok(None);
        }
        let subject = self
            .subject
            .clone()
            .unwrap_or_else(|| format!("{topic}-value"));
        let latest = client.schemas().version(&subject, None).await?;
        let latest = latest.with_context(|| {
            format!("the registry has no subject {subject:?}: add it with `quipu schema register`, or use --subject")
        })?;
        let (registry, message) = (cluster_registry(client), self.protobuf_message.as_deref());
        let encoder = registry.encoder(latest.into(), message).await;
        encoder
            .map(|it| Some(it.with_time_zone(self.time_zone.clone())))
            .with_context(|| format!("cannot use the schema of subject {subject:?}"))
    }
}
