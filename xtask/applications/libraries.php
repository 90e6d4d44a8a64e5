<?php
// Runs Laravel's cache and PHP's sessions from concurrent processes, and prints the results.
// Usage: php libraries.php HOST:PORT...
require 'Illuminate/autoload.php';

use Illuminate\Cache\{RateLimiter, RedisStore, Repository};

const CLIENTS = 6;
const ROUNDS = 25;
$addresses = array_slice($argv, 1);
$run = bin2hex(random_bytes(8));
// A session cannot start after the first output.
ob_start();

// Sends ROUNDS requests from each client, and returns the number of results that are true. The clients are spread
// over the servers.
function concurrently(callable $connect, callable $request): int
{
    global $addresses;
    for ($number = 0; $number < CLIENTS; $number++) {
        if (pcntl_fork() === 0) {
            ob_clean();
            $client = $connect($addresses[$number % count($addresses)]);
            exit(count(array_filter(range(1, ROUNDS), fn ($round) => $request($client, $round))));
        }
    }
    for ($total = 0; pcntl_wait($status) > 0; $total += pcntl_wexitstatus($status)) {
        if (!pcntl_wifexited($status) || pcntl_wexitstatus($status) > ROUNDS) {
            throw new RuntimeException('a client failed');
        }
    }
    return $total;
}

function laravel(string $address): Repository
{
    [$host, $port] = explode(':', $address);
    $servers = ['default' => ['host' => $host, 'port' => (int) $port]];
    $redis = new Illuminate\Redis\RedisManager(new Illuminate\Container\Container, 'phpredis', $servers);
    return new Repository(new RedisStore($redis));
}

// Laravel checks the limit and counts the attempt in separate commands, so concurrent clients can exceed the limit
// with Redis too. These attempts therefore take turns.
$limiters = array_map(fn ($address) => new RateLimiter(laravel($address)), $addresses);
$attempt = fn ($turn) => $limiters[$turn % count($limiters)]->attempt("$run:login", 5, fn () => true, 3600);
echo 'Laravel RateLimiter: allowed ', count(array_filter(range(1, 100), $attempt)), "\n";

// The first hit is not concurrent, because Laravel follows it with a `SET` that can overwrite other hits, also in Redis.
$limiters[0]->hit("$run:hits", 3600);
$within = concurrently('laravel', fn ($cache) => (new RateLimiter($cache))->hit("$run:hits", 3600) <= 41);
echo "Laravel RateLimiter: hits within the limit $within count ", $limiters[0]->attempts("$run:hits") - 1, "\n";

echo 'Laravel add: stored ', concurrently('laravel', fn ($cache, $round) => $cache->add("$run:$round", 'x', 3600)), "\n";

concurrently('laravel', function ($cache) use ($run) {
    $increment = fn () => $cache->put("$run:count", $cache->get("$run:count", 0) + 1, 3600);
    return $cache->lock("$run:lock", 60)->betweenBlockedAttemptsSleepFor(5)->block(60, $increment);
});
echo 'Laravel lock: count ', laravel($addresses[0])->get("$run:count"), "\n";

[$holder, $other] = [laravel($addresses[0])->lock("$run:lock", 60), laravel(end($addresses))->lock("$run:lock", 60)];
$steps = [$holder->get(), $other->get(), $other->release(), $holder->release(), $other->get()];
echo 'Laravel lock: get, other get, other release, release, other get ', json_encode($steps), "\n";

ini_set('session.save_handler', 'redis');
ini_set('redis.session.locking_enabled', '1');
// By default, a request gives up after 20 ms and continues without the lock.
ini_set('redis.session.lock_retries', '30000');
$visit = function (string $address) use ($run): int {
    session_save_path("tcp://$address");
    session_id($run);
    session_start();
    $visits = $_SESSION['visits'] = ($_SESSION['visits'] ?? 0) + 1;
    session_write_close();
    return $visits;
};
concurrently(fn ($address) => $address, $visit);
echo 'PHP sessions: earlier visits ', $visit($addresses[0]) - 1, "\n";
