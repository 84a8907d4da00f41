//! Encodes the values of records to send.

use crate::{NewMessage, OwnedRecord, Record};

impl Record<'_> {
    /// Sets the value to the JSON of `value`. This needs the feature `json`.
    ///
    /// # Errors
    /// Returns an error if JSON cannot represent the value, such as a map whose keys are structs.
    ///
    /// # Example
    ///
    /// ```
    /// use quipu_client::Record;
    ///
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct Order {
    ///     apples: u32,
    /// }
    ///
    /// # #[tokio::main]
    /// # async fn main() -> anyhow::Result<()> {
    /// # let cluster = quipu_testing::TestCluster::start(1).await?;
    /// # cluster.create_topic("orders", 1).await?;
    /// # let producer = cluster.client().producer(Default::default()).await?;
    /// producer.send(Record::new("orders").json(&Order { apples: 2 })?).await?;
    /// # let record = cluster.records("orders").await?.remove(0);
    /// // A consumer returns `record`.
    /// assert_eq!(record.json::<Order>()?.apples, 2);
    /// # Ok(())
    /// # }
    /// ```
    #[cfg(feature = "json")]
    pub fn json(self, value: &(impl serde::Serialize + ?Sized)) -> crate::Result<Self> {
        to_json(value).map(|json| self.value(json))
    }

    /// Sets the value to a Protobuf message. This needs the feature `protobuf`.
    #[cfg(feature = "protobuf")]
    #[must_use]
    pub fn protobuf(self, message: &impl prost::Message) -> Self {
        self.value(message.encode_to_vec())
    }
}

impl OwnedRecord {
    /// Sets the value to the JSON of `value`. This needs the feature `json`.
    ///
    /// # Errors
    /// Returns an error if JSON cannot represent the value, such as a map whose keys are structs.
    #[cfg(feature = "json")]
    pub fn json(self, value: &(impl serde::Serialize + ?Sized)) -> crate::Result<Self> {
        to_json(value).map(|json| self.value(json))
    }

    /// Sets the value to a Protobuf message. This needs the feature `protobuf`.
    #[cfg(feature = "protobuf")]
    pub fn protobuf(self, message: &impl prost::Message) -> Self {
        self.value(message.encode_to_vec())
    }
}

impl NewMessage {
    /// Creates a message with the JSON of `value`. This needs the feature `json`.
    ///
    /// # Errors
    /// Returns an error if JSON cannot represent the value, such as a map whose keys are structs.
    #[cfg(feature = "json")]
    pub fn json(value: &(impl serde::Serialize + ?Sized)) -> crate::Result<Self> {
        to_json(value).map(Self::new)
    }

    /// Creates a message with a Protobuf value. This needs the feature `protobuf`.
    #[cfg(feature = "protobuf")]
    pub fn protobuf(message: &impl prost::Message) -> Self {
        Self::new(message.encode_to_vec())
    }
}

#[cfg(feature = "json")]
pub(super) fn to_json(value: &(impl serde::Serialize + ?Sized)) -> crate::Result<Vec<u8>> {
    serde_json::to_vec(value).map_err(|error| {
        crate::Error::invalid(format_args!("the value cannot be written as JSON: {error}"))
    })
}
