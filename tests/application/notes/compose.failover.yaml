# The application comes back by itself if any one host dies.
x-failover: &failover
  x-cube: { max_loss: 3m }

volumes:
  pgdata: *failover
  static: *failover
  media: *failover
