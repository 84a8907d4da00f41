//! One round of the plan for healing and balance, for 1,000 nodes and 500,000 replicas.

use std::time::Duration;

use criterion::{Criterion, SamplingMode, criterion_group, criterion_main};
use quipu_metadata::{
    DiskReport, FEATURE_LEVEL, MetadataImage, NodeReport, Observations, ReplicaReport, plan_upkeep,
};
use quipu_model::NodeId;
use quipu_proto::internal::v1::{
    MetadataRecord, NodeRegistered, PartitionAssignment, TopicCreated, metadata_record::Record,
};

const NODES: u64 = 1000;
const TOPICS: u8 = 167;
const PARTITIONS: u64 = 1000;

fn apply(image: &mut MetadataImage, record: Record) {
    image
        .apply(MetadataRecord {
            record: Some(record),
        })
        .expect("the record is valid");
}

fn node(node_id: u64) -> Record {
    Record::Node(NodeRegistered {
        node_id,
        directory_id: vec![1; 16].into(),
        rack: (node_id % 3).to_string(),
        feature_level: FEATURE_LEVEL,
        ..NodeRegistered::default()
    })
}

/// Returns a cluster that ten nodes have just joined.
fn cluster() -> MetadataImage {
    let mut image = MetadataImage::empty(&[]);
    let old = NODES - 10;
    (1..=old).for_each(|id| apply(&mut image, node(id)));
    for topic in 1..=TOPICS {
        let partitions = (0..PARTITIONS).map(|it| PartitionAssignment {
            pinned: false,
            replication_factor: 0,
            replicas: (0..3)
                .map(|replica| (it + u64::from(topic) * 7 + replica) % old + 1)
                .collect(),
        });
        let created = TopicCreated {
            name: format!("topic-{topic}"),
            topic_id: vec![topic; 16].into(),
            partitions: partitions.collect(),
            ..TopicCreated::default()
        };
        apply(&mut image, Record::TopicCreated(created));
    }
    (old + 1..=NODES).for_each(|id| apply(&mut image, node(id)));
    image
}

fn observe(image: &MetadataImage) -> Observations {
    let mut seen = Observations::default();
    let empty = NodeReport {
        disks: vec![DiskReport {
            used_bytes: 0,
            size_bytes: 1 << 42,
        }],
        ..NodeReport::default()
    };
    seen.reports
        .extend(image.nodes.keys().map(|id| (*id, empty.clone())));
    for (number, (_, key, assignment)) in (0_u64..).zip(image.partitions()) {
        let bytes = (number * 7919 % 1000) << 20;
        // A few partitions are much busier than the others.
        let load = if number % 200 == 0 {
            bytes / 10
        } else {
            bytes / 10_000
        };
        seen.loads.get_or_insert_default().insert(key, load);
        for node in assignment.holders() {
            let report = seen.reports.entry(node).or_default();
            report.disks[0].used_bytes += bytes;
            report.disks[0].size_bytes += bytes;
            report.replicas.insert(
                key,
                ReplicaReport {
                    bytes,
                    ..ReplicaReport::default()
                },
            );
        }
    }
    seen
}

fn plans(criterion: &mut Criterion) {
    let image = cluster();
    let mut seen = observe(&image);
    let mut group = criterion.benchmark_group("upkeep");
    group.sample_size(10).sampling_mode(SamplingMode::Flat);
    let mut measure = |name, seen: &Observations| {
        group.bench_function(name, |bencher| {
            bencher.iter(|| assert!(!plan_upkeep(&image, seen).records.is_empty()));
        });
    };
    measure("balance", &seen);
    let silent = NodeId::new(5);
    seen.reports.remove(&silent);
    seen.silent.insert(silent, Duration::from_secs(3600));
    measure("heal", &seen);
}

criterion_group!(benches, plans);
criterion_main!(benches);
