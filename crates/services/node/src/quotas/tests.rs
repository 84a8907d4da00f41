use std::{sync::Arc, time::Duration};

use prometheus_client::registry::Registry;
use quipu_metadata::{Metadata, MetadataImage};
use quipu_model::{NodeId, acl::Principal};
use quipu_proto::{
    internal::v1::{ClientQuotaChanged, MetadataRecord, metadata_record::Record},
    v1,
};
use tokio::time::{Instant, advance, sleep};

use super::{
    CLIENT_EXPIRY, MAX_ANONYMOUS_CLIENT_IDS, MAX_CLIENT_IDS_PER_USER, QuotaClient, Quotas, Traffic,
};

const RATE: u64 = 1_000_000;

/// Creates produce quotas. The client id `None` sets the default.
fn quotas(rates: &[(Option<&str>, u64)]) -> Quotas {
    let mut image = MetadataImage::empty(&[NodeId::new(1)]);
    for (client, rate) in rates {
        let changed = ClientQuotaChanged {
            client_id: client.map(str::to_owned),
            produce_bytes_per_second: *rate,
            fetch_bytes_per_second: 0,
        };
        let record = Some(Record::ClientQuotaChanged(changed));
        image.apply(MetadataRecord { record }).unwrap();
    }
    Quotas::new(
        Arc::new(Metadata::from_image(image)),
        &mut Registry::default(),
    )
}

fn anonymous(id: &str) -> QuotaClient {
    QuotaClient {
        user: Principal::anonymous(),
        id: id.into(),
    }
}

fn produce(quotas: &Quotas, client: &str, bytes: usize) -> Duration {
    quotas.charge(&anonymous(client), Traffic::Produce, bytes)
}

fn clients(quotas: &Quotas) -> usize {
    let buckets = quotas.produce.buckets.lock();
    buckets
        .by_key
        .keys()
        .filter(|key| key.client_id.is_some())
        .count()
}

#[tokio::test(start_paused = true)]
async fn client_that_honors_throttle_time_reaches_its_rate() {
    const MINUTE: Duration = Duration::from_secs(60);
    for request in [1_000, 64_000, 700_000, 5_000_000] {
        let quotas = quotas(&[(None, RATE)]);
        let began = Instant::now();
        let mut sent = 0;
        while began.elapsed() < MINUTE {
            sent += request;
            sleep(produce(&quotas, "a", request)).await;
        }
        let rate = sent as f64 / began.elapsed().as_secs_f64();
        let share = rate / RATE as f64;
        // The burst adds a sixtieth.
        assert!((0.97..1.03).contains(&share), "{request}: {share}");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_client_may_burst_for_one_second() {
    let quotas = quotas(&[(None, RATE)]);
    for _ in 0..3 {
        assert_eq!(produce(&quotas, "a", RATE as usize), Duration::ZERO);
        let wait = produce(&quotas, "a", RATE as usize / 2);
        assert_eq!(wait, Duration::from_millis(500));
        assert_eq!(
            quotas.throttle_time(&anonymous("a"), Traffic::Produce),
            wait
        );
        advance(Duration::from_secs(3600)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn throttle_time_is_at_most_thirty_seconds() {
    let quotas = quotas(&[(None, 1)]);
    let longest = Duration::from_secs(30);
    assert_eq!(produce(&quotas, "a", usize::MAX), longest);
    assert_eq!(produce(&quotas, "a", 1 << 30), longest);
    let began = Instant::now();
    quotas
        .wait_for_quota(&anonymous("a"), Traffic::Produce)
        .await;
    assert_eq!(began.elapsed(), longest);
}

#[tokio::test(start_paused = true)]
async fn streams_of_a_client_share_its_rate() {
    let quotas = Arc::new(quotas(&[(Some("a"), RATE)]));
    let began = Instant::now();
    let streams = (0..50).map(|_| {
        let quotas = Arc::clone(&quotas);
        tokio::spawn(async move {
            for _ in 0..4 {
                quotas
                    .wait_for_quota(&anonymous("a"), Traffic::Produce)
                    .await;
                produce(&quotas, "a", RATE as usize);
            }
        })
    });
    for stream in streams.collect::<Vec<_>>() {
        stream.await.unwrap();
    }
    // The data takes 200 seconds. The burst covers the first one, and the test does not wait after
    // the last message.
    let seconds = began.elapsed().as_secs_f64();
    assert!((194.0..=200.0).contains(&seconds), "{seconds}");
}

#[tokio::test(start_paused = true)]
async fn quotas_are_separate_per_client_and_traffic() {
    let quotas = quotas(&[(None, RATE), (Some("slow"), 1000)]);
    assert_eq!(produce(&quotas, "slow", 11_000), Duration::from_secs(10));
    assert_eq!(produce(&quotas, "other", 11_000), Duration::ZERO);
    assert_eq!(
        quotas.charge(&anonymous("slow"), Traffic::Fetch, 1 << 30),
        Duration::ZERO
    );
    assert_eq!(
        quotas.max_burst_bytes(&anonymous("slow"), Traffic::Produce),
        1000
    );
    assert_eq!(
        quotas.max_burst_bytes(&anonymous("slow"), Traffic::Fetch),
        usize::MAX
    );
}

#[tokio::test(start_paused = true)]
async fn excess_client_ids_share_one_quota() {
    let quotas = quotas(&[(None, RATE), (Some("known"), RATE)]);
    for number in 0..10_000 {
        produce(&quotas, &format!("stranger {number}"), RATE as usize);
    }
    assert_eq!(clients(&quotas), MAX_ANONYMOUS_CLIENT_IDS);
    // All further clients share one bucket, so a new client id does not help. A client id that is
    // too long to store also uses the shared bucket.
    assert!(produce(&quotas, "stranger 10001", 1) > Duration::from_secs(20));
    assert!(produce(&quotas, &"x".repeat(10_000), 1) > Duration::from_secs(20));
    assert_eq!(produce(&quotas, "known", RATE as usize), Duration::ZERO);
    assert_eq!(clients(&quotas), MAX_ANONYMOUS_CLIENT_IDS + 1);

    advance(CLIENT_EXPIRY).await;
    assert_eq!(produce(&quotas, "newcomer", RATE as usize), Duration::ZERO);
    assert_eq!(clients(&quotas), 1, "idle clients should be removed");
}

#[tokio::test(start_paused = true)]
async fn without_quotas_nothing_is_counted() {
    let quotas = quotas(&[]);
    assert_eq!(produce(&quotas, "a", usize::MAX), Duration::ZERO);
    assert_eq!(clients(&quotas), 0);
}

fn default_user_quota(per_client_id: bool) -> Quotas {
    let mut image = MetadataImage::empty(&[NodeId::new(1)]);
    let record = Some(Record::UserQuotaChanged(v1::Quota {
        user: Some(v1::QuotaUser {
            name: None,
            per_client_id,
        }),
        produce_bytes_per_second: Some(RATE),
        ..v1::Quota::default()
    }));
    image.apply(MetadataRecord { record }).unwrap();
    Quotas::new(
        Arc::new(Metadata::from_image(image)),
        &mut Registry::default(),
    )
}

/// Produces the bytes of one second. Returns the throttle time in seconds.
fn burst(quotas: &Quotas, user: &str, id: &str) -> u64 {
    let client = QuotaClient {
        user: Principal::user(user).unwrap(),
        id: id.into(),
    };
    quotas
        .charge(&client, Traffic::Produce, RATE as usize)
        .as_secs()
}

#[tokio::test(start_paused = true)]
async fn buckets_are_shared_as_in_kafka() {
    for (quotas, expected) in [
        (default_user_quota(false), [0, 1, 0, 2]),
        (default_user_quota(true), [0, 0, 0, 1]),
        (quotas(&[(None, RATE)]), [0, 0, 1, 2]),
    ] {
        let clients = [("ada", "a"), ("ada", "b"), ("bob", "a"), ("ada", "a")];
        assert_eq!(clients.map(|(user, id)| burst(&quotas, user, id)), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn invented_client_ids_do_not_affect_other_users() {
    for quotas in [default_user_quota(true), quotas(&[(None, RATE)])] {
        for number in 0..10_000 {
            burst(&quotas, "eve", &number.to_string());
        }
        assert_eq!(clients(&quotas), MAX_CLIENT_IDS_PER_USER);
        assert_eq!(burst(&quotas, "eve", "another"), 30);
        assert_eq!(["a", "b"].map(|id| burst(&quotas, "ada", id)), [0, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn connections_beyond_the_rate_wait_for_a_second_and_are_then_refused() {
    let mut image = MetadataImage::empty(&[]);
    for (address, connections_per_second) in [(None, 2), (Some("192.0.2.1".to_owned()), 100)] {
        let record = Some(Record::ConnectionQuotaChanged(v1::ConnectionQuota {
            address,
            connections_per_second,
        }));
        image.apply(MetadataRecord { record }).unwrap();
    }
    let quotas = Quotas::new(
        Arc::new(Metadata::from_image(image)),
        &mut Registry::default(),
    );
    let delays = |address: &str| {
        [(); 6].map(|()| {
            let delay = quotas.connections.take(address.parse().unwrap());
            delay.ok().map(|it| it.as_millis())
        })
    };
    let limited = [Some(0), Some(0), Some(500), Some(1000), None, None];
    assert_eq!(delays("192.0.2.2"), limited);
    assert_eq!(delays("192.0.2.3"), limited);
    assert_eq!(delays("::ffff:192.0.2.1"), [Some(0); 6]);
    // Refused connections leave no debt.
    advance(Duration::from_secs(2)).await;
    assert_eq!(delays("192.0.2.2"), limited);
}

#[tokio::test(start_paused = true)]
async fn request_time_has_its_own_rate() {
    let mut image = MetadataImage::empty(&[]);
    let quota = v1::RequestQuota {
        micros_per_second: 100_000,
        ..v1::RequestQuota::default()
    };
    let bytes = ClientQuotaChanged {
        produce_bytes_per_second: RATE,
        ..ClientQuotaChanged::default()
    };
    for record in [
        Record::RequestQuotaChanged(quota),
        Record::ClientQuotaChanged(bytes),
    ] {
        image
            .apply(MetadataRecord {
                record: Some(record),
            })
            .unwrap();
    }
    let quotas = Quotas::new(
        Arc::new(Metadata::from_image(image)),
        &mut Registry::default(),
    );
    let wait = quotas.charge(&anonymous("a"), Traffic::RequestTime, 300_000);
    assert_eq!(wait, Duration::from_secs(2));
    assert_eq!(produce(&quotas, "a", 300_000), Duration::ZERO);
}
