from tests.support.plugin_fixtures import generous_patience, place, redis_server, url

__all__ = ["generous_patience", "place", "redis_server", "url"]
