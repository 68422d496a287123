services:
  db:
    image: real/mariadb
    restart: unless-stopped
    environment: {MYSQL_DATABASE: wp, MYSQL_USER: wp, MYSQL_PASSWORD: example}
    volumes: ["./db:/var/lib/mysql"]
    healthcheck: {test: [CMD, mariadb-admin, ping], interval: 10s, retries: 10}
    networks: [back]
  wordpress:
    image: real/wordpress
    restart: unless-stopped
    depends_on: {db: {condition: service_healthy}}
    environment: {WORDPRESS_DB_HOST: db, WORDPRESS_DB_NAME: wp, WORDPRESS_DB_USER: wp, WORDPRESS_DB_PASSWORD: example, REV: "${REV:-1}"}
    volumes: ["html:/var/www/html", "./uploads.ini:/etc/php/8.2/fpm/conf.d/uploads.ini"]
    networks: [back, default]
  web:
    image: base/nginx:1
    restart: unless-stopped
    depends_on: [wordpress]
    ports: ["8080:80"]
    volumes: ["html:/var/www/html", "./nginx:/etc/nginx/conf.d"]
volumes: {html: {}}
networks: {back: {internal: true}}
