name: wiki

services:
  web:
    image: product/mediawiki:1
    restart: always
    depends_on: [sql]
    ports: ["8090:80"]
    volumes:
      - uploads:/var/www/html/images
      - ./LocalSettings.php:/var/www/html/LocalSettings.php

  sql:
    image: product/mariadb:10
    restart: always
    volumes: [tables:/var/lib/mysql]
    environment: { MYSQL_DATABASE: wiki, MYSQL_USER: wiki, MYSQL_PASSWORD: secret }

volumes:
  uploads:
  tables:
