name: lite

services:
  gitea:
    image: product/gitea:1
    restart: always
    ports: ["3001:3000", "223:22"]
    volumes: [./gitea:/data]
