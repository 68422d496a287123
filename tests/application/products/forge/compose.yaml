name: forge

services:
  gitea:
    image: product/gitea:1
    restart: always
    depends_on: [db]
    ports: ["3000:3000", "222:22"]
    volumes: [./gitea:/data]
    environment:
      GITEA__database__DB_TYPE: postgres
      GITEA__database__HOST: db
      GITEA__database__NAME: forge
      GITEA__database__USER: forge
      GITEA__database__PASSWD: secret

  db:
    image: base/postgres:15
    restart: always
    volumes: [./postgres:/var/lib/postgresql/data]
    environment: { POSTGRES_USER: forge, POSTGRES_PASSWORD: secret }
