# A second web task keeps serving while the first is replaced.
services:
  web:
    deploy:
      replicas: 2
