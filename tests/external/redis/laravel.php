<?php
// Boots the Laravel application in a directory, and runs some code in it: `php laravel.php DIR CODE`.

require 'Illuminate/autoload.php';
require 'Predis/autoload.php';

$app = new Illuminate\Foundation\Application($argv[1]);
$app->bootstrapWith([Illuminate\Foundation\Bootstrap\LoadConfiguration::class]);
$app->register(Illuminate\Redis\RedisServiceProvider::class);
$app->register(Illuminate\Cache\CacheServiceProvider::class);
Illuminate\Support\Facades\Facade::setFacadeApplication($app);
class_alias(Illuminate\Support\Facades\Cache::class, 'Cache');

// Drives one lock for test_libraries.py: reads `acquire SECONDS` or `release` from each line of stdin, and prints `true` or `false`.
function drive(string $name): void
{
    while ($line = fgets(STDIN)) {
        $words = explode(' ', trim($line));
        echo json_encode(match ($words[0]) {
            'acquire' => ($lock = Cache::lock($name, (int) $words[1]))->get(),
            'release' => $lock->release(),
        }), "\n";
    }
}

eval($argv[2]);
