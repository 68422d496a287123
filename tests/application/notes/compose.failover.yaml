# The application comes back by itself if any one host dies.
x-failover: &failover
  x-cube: { standby: 10s, max_loss: 30s, failover_after: 30s }

volumes:
  pgdata: *failover
  static: *failover
  media: *failover
