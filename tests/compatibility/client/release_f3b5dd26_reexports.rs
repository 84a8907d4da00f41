//! The items of `quipu-proto` that release f3b5dd26 adds to the client.

use super::*;

fields! { monitor::QueueConsumer { client_id: String, user: String, address: String,
messages_per_second: f64 } }
implements! { monitor::QueueConsumer: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

fields! { operations::Activity { moves: Vec<operations::MoveProgress>, notes: Vec<String>,
maintenance: Vec<u64> } }
implements! { operations::Activity: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

fields! { operations::AmqpBinding { vhost: String, source: String, destination: String,
is_to_exchange: bool, routing_key: String, arguments: String } }
implements! { operations::AmqpBinding: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync
+ Unpin }

fields! { operations::AmqpConsumer { vhost: String, queue: String, tag: String, node: u64, client:
String, prefetch: u32, exclusive: bool, is_active: bool } }
implements! { operations::AmqpConsumer: Clone + Debug + Default + Eq + Hash + PartialEq + Send +
Sync + Unpin }

fields! { operations::AmqpExchange { vhost: String, name: String, r#type: String, auto_delete: bool,
internal: bool, arguments: String } }
implements! { operations::AmqpExchange: Clone + Debug + Default + Eq + Hash + PartialEq + Send +
Sync + Unpin }

fields! { operations::AmqpImport { vhosts: u32, policies: u32, exchanges: u32, queues: u32,
bindings: u32, skipped: Vec<String>, errors: Vec<String> } }
implements! { operations::AmqpImport: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync
+ Unpin }

fields! { operations::AmqpPolicy { vhost: String, name: String, pattern: String, applies_to: String,
priority: i64, arguments: String } }
implements! { operations::AmqpPolicy: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync
+ Unpin }

fields! { operations::AmqpQueue { vhost: String, name: String, topic: String, node: u64, exclusive:
bool, auto_delete: bool, arguments: String, waiting: Option<u64>, locked: Option<u64>, consumers:
Option<u32> } }
implements! { operations::AmqpQueue: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync +
Unpin }

fields! { operations::AmqpTopology { vhosts: Vec<String>, exchanges: Vec<operations::AmqpExchange>,
queues: Vec<operations::AmqpQueue>, bindings: Vec<operations::AmqpBinding>, consumers:
Vec<operations::AmqpConsumer>, policies: Vec<operations::AmqpPolicy> } }
implements! { operations::AmqpTopology: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

fields! { operations::BucketStatus { url: String, read_only: bool, topics:
Vec<operations::TopicTiers>, points: Vec<operations::RestorePointSummary>, problems: Vec<String>,
notes: Vec<String>, restoring_partitions: u32 } }
implements! { operations::BucketStatus: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

fields! { operations::ClusterConfigChange { set: HashMap<String, String>, reset: Vec<String>,
confirm_deletion: bool, validate_only: bool } }
implements! { operations::ClusterConfigChange: Clone + Debug + Default + PartialEq + Send + Sync +
Unpin }

fields! { operations::ClusterSetting { name: String, value: String, is_set: bool } }
implements! { operations::ClusterSetting: Clone + Debug + Default + Eq + Hash + PartialEq + Send +
Sync + Unpin }

fields! { operations::ConnectionQuota { address: Option<String>, connections_per_second: u64 } }
implements! { operations::ConnectionQuota: Clone + Debug + Default + Eq + Hash + PartialEq + Send +
Sync + Unpin }

fields! { operations::LostPartition { topic: String, partition: u32, survivors: Vec<u64>,
end_offset: u64 } }
implements! { operations::LostPartition: Clone + Debug + Default + Eq + Hash + PartialEq + Send +
Sync + Unpin }

fields! { operations::MoveProgress { topic: String, partition: u32, leaving: Vec<u64>, joining:
Vec<u64>, copied_bytes: u64, total_bytes: u64 } }
implements! { operations::MoveProgress: Clone + Debug + Default + Eq + Hash + PartialEq + Send +
Sync + Unpin }

fields! { operations::RequestQuota { client_id: Option<String>, user: Option<QuotaUser>,
micros_per_second: u64 } }
implements! { operations::RequestQuota: Clone + Debug + Default + Eq + Hash + PartialEq + Send +
Sync + Unpin }

fields! { operations::RestoreCluster { url: String, take_over: bool, without_secrets: bool } }
implements! { operations::RestoreCluster: Clone + Debug + Default + Eq + Hash + PartialEq + Send +
Sync + Unpin }

fields! { operations::RestorePointSummary { time_ms: i64, partitions_behind: u32 } }
implements! { operations::RestorePointSummary: Clone + Copy + Debug + Default + Eq + Hash +
PartialEq + Send + Sync + Unpin }

fields! { operations::RestoreRequest { at_ms: Option<i64>, dry_run: bool, scope:
Option<operations::RestoreScope> } }
implements! { operations::RestoreRequest: Clone + Debug + Default + Eq + Hash + PartialEq + Send +
Sync + Unpin }

fields! { operations::RestoreResponse { point: Option<operations::RestorePointSummary>, topics: u32,
partitions: u32, bytes: u64, notes: Vec<String> } }
implements! { operations::RestoreResponse: Clone + Debug + Default + Eq + Hash + PartialEq + Send +
Sync + Unpin }

fields! { operations::RestoreTopic { name: String, new_name: String } }
implements! { operations::RestoreTopic: Clone + Debug + Default + Eq + Hash + PartialEq + Send +
Sync + Unpin }

fields! { operations::TopicTiers { topic: String, partitions: u32, local_bytes: u64, bucket_bytes:
u64, objects: u64, pending_bytes: u64, evicted_records: u64 } }
implements! { operations::TopicTiers: Clone + Debug + Default + Eq + Hash + PartialEq + Send + Sync
+ Unpin }

fields! { operations::UsageQuotas { requests: Vec<operations::RequestQuota>, connections:
Vec<operations::ConnectionQuota> } }
implements! { operations::UsageQuotas: Clone + Debug + Default + PartialEq + Send + Sync + Unpin }

fields! { operations::VerifyBucketRequest { topic: String, partition: u32, from_offset: u64,
all_bytes: bool } }
implements! { operations::VerifyBucketRequest: Clone + Debug + Default + Eq + Hash + PartialEq +
Send + Sync + Unpin }

fields! { operations::VerifyBucketResponse { objects: u64, bytes: u64, problems: Vec<String>,
next_offset: Option<u64> } }
implements! { operations::VerifyBucketResponse: Clone + Debug + Default + Eq + Hash + PartialEq +
Send + Sync + Unpin }

variants! { operations::RestoreScope { Cluster(operations::RestoreCluster),
Topic(operations::RestoreTopic) } }
