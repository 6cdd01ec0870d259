"""The service has no views, because only the coordinator calls it."""

urlpatterns: list[object] = []
