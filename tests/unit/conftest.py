from hypothesis import HealthCheck, settings

# By default hypothesis fails a test whose examples take too long, which depends on the load of the machine.
settings.register_profile("untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")
