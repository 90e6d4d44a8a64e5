<?php
// Counts visits with Laravel's cache and PHP's sessions. Usage: php frameworks.php REDIS_URL
//
// crates/node/tests/cluster/recipes/failover.rs describes the input and output.
require 'Illuminate/autoload.php';

use Illuminate\Cache\{RateLimiter, RedisStore, Repository};

['host' => $host, 'port' => $port, 'pass' => $password] = parse_url($argv[1]);
ini_set('session.save_handler', 'redis');
ini_set('session.use_cookies', '0');
ini_set('session.cache_limiter', '');
ini_set('redis.session.locking_enabled', '1');
ini_set('redis.session.lock_expire', '3');
session_save_path("tls://$host:$port?auth=" . urlencode($password));
set_error_handler(fn ($level, $text) => $level === E_WARNING ? throw new RedisException($text) : true);

function count_visit(array &$state): int
{
    $large = str_repeat('x', 900000);
    ($state['large'] ??= $large) === $large or exit('the large value has changed');
    return $state['visits'] = ($state['visits'] ?? 0) + 1;
}

// Like a web request, each visit has its own connection.
$laravel = function () use ($host, $port, $password): Repository {
    $servers = ['default' => ['scheme' => 'tls', 'host' => $host, 'port' => $port, 'password' => $password]];
    return new Repository(new RedisStore(new Illuminate\Redis\RedisManager(new Illuminate\Container\Container, 'phpredis', $servers)));
};
$visits = [
    'RateLimiter' => fn () => (new RateLimiter($laravel()))->hit('laravel:hits', 3600),
    'Cache' => function () use ($laravel) {
        $cache = $laravel();
        return $cache->lock('laravel:lock', 3)->block(10, function () use ($cache) {
            $cache->add('laravel:state', [], 3600);
            $state = $cache->get('laravel:state');
            $visits = count_visit($state);
            $cache->put('laravel:state', $state, 3600);
            return $visits;
        });
    },
    'sessions' => function () {
        session_id('visitor');
        session_start();
        $visits = count_visit($_SESSION);
        session_write_close();
        return $visits;
    },
];

function retry_visit(callable $visit): int
{
    for ($deadline = time() + 60;; usleep(100000)) {
        try {
            return $visit();
        } catch (RedisException $error) {
            time() < $deadline or throw $error;
        }
    }
}

for ($expected = 1; fgets(STDIN) !== false; $expected++) {
    foreach ($visits as $name => $visit) {
        // A visit that was retried can count twice.
        retry_visit($visit) >= $expected or exit("$name has lost a visit\n");
    }
    // Unlike `echo`, this does not count as output that precedes the next session's headers.
    fwrite(STDOUT, "ok\n");
}
