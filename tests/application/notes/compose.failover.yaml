# The application comes back by itself if any one host dies.
x-cube: { max_loss: 1m }
