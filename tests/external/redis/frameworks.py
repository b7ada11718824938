"""Creates small Django and Laravel applications that cache in Redis, and switches their locks to the gateway as the guide says."""

import sys
from pathlib import Path

from guide import snippets
from raftlock_harness import Service, run
from redis_server import url

HERE = Path(__file__).resolve().parent


def django_app(dir: Path, cache: Service, gateway: Service) -> list[object]:
    """Returns the command that runs its next argument as Python code in the application."""
    dir.mkdir()
    run(sys.executable, "-m", "django", "startproject", "shop", dir)
    settings, _ = snippets("Django", "python", gateway)
    caches = {"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": url(cache)}}
    with (dir / "shop/settings.py").open("a") as file:
        file.write(f"\nCACHES = {caches}\n{settings}")
    return [sys.executable, dir / "manage.py", "shell", "--verbosity", 0, "--command"]


def laravel_app(dir: Path, client: str, cache: Service, gateway: Service) -> list[object]:
    """Returns the command that runs its next argument as PHP code in the application. `client` is `phpredis` or `predis`."""
    connection, lock_connection, _ = snippets("Laravel", "php", gateway)
    # The prefixes are those of a new Laravel 8 application.
    configs = {
        "app": "'env' => 'testing',",
        "database": f"""'redis' => [
            'client' => '{client}',
            'options' => ['prefix' => 'laravel_database_'],
            'cache' => ['host' => '127.0.0.1', 'port' => {cache.port}, 'database' => 1],
            {connection}
        ],""",
        "cache": f"""'default' => 'redis', 'prefix' => 'laravel_cache', 'stores' => [
            {lock_connection}
        ],""",
    }
    (dir / "config").mkdir(parents=True)
    for name, config in configs.items():
        (dir / f"config/{name}.php").write_text(f"<?php\nreturn [\n{config}\n];\n")
    return ["php", HERE / "laravel.php", dir]
