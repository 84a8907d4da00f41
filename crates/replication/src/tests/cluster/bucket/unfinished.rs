//! The files that interrupted uploads leave in a directory.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_sweep_deletes_an_unfinished_write_only_if_its_object_would_be_garbage() {
    let (cluster, bucket) = start().await;
    cluster.fill(0, 100).await;
    upload(&cluster).await;
    let (_, leader) = cluster.leader().await;
    let list = leader.tiers().remote;
    let named = list.objects()[0];
    let (random, epoch) = (!named.random, LeaderEpoch::new(1000));
    let objects = [named, Object { random, ..named }, Object { epoch, ..named }];
    let directory = partition_directory("cluster", key());
    let paths = objects.map(|it| format!("{}#1", list.path(&directory, &it)));
    for path in &paths {
        bucket.put(path, Vec::new()).await.unwrap();
    }
    let interval = Duration::ZERO;
    leader.sweep(SweepPlan { interval, ..SWEEP }).await.unwrap();
    let stays = paths.map(|it| bucket.objects.lock().contains_key(&it));
    assert_eq!(stays, [true, false, true]);
    cluster.stop().await;
}
