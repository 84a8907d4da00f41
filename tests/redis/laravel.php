<?php
// Uses Laravel's queue. Arguments: the port, and the sizes of jobs that are due at once, as
// COUNTxBYTES. Prints the numbers of the accepted, the refused and the finished jobs.
foreach (['Container', 'Events', 'Queue', 'Redis'] as $component) {
    require "Illuminate/$component/autoload.php";
}

$app = new Illuminate\Container\Container();
$connection = ['host' => '127.0.0.1', 'port' => (int) $argv[1], 'read_timeout' => 120];
$manager = new Illuminate\Redis\RedisManager($app, 'phpredis', ['default' => $connection]);
$queue = new Illuminate\Queue\RedisQueue($manager, 'mail');
$queue->setContainer($app);

$counts = ['accepted' => 0, 'refused' => 0, 'finished' => 0];
foreach (array_slice($argv, 2) as $group) {
    [$count, $bytes] = explode('x', $group);
    for ($number = 0; $number < $count; $number++) {
        try {
            $queue->later(-1, 'Mailer@send', str_repeat('m', (int) $bytes));
            $counts['accepted']++;
        } catch (RedisException) {
            $counts['refused']++;
        }
    }
}
while ($job = $queue->pop()) {
    $job->delete();
    $counts['finished']++;
}
echo json_encode($counts);
