# web is healthy only if it can reach the other service by name.
name: names
services:
  db:
    image: busybox
    command: ["httpd", "-f", "-p", "8080", "-h", "/etc"]
  web:
    image: busybox
    command: ["httpd", "-f", "-p", "80", "-h", "/etc"]
    environment: { DB_HOST: db }
    depends_on: [db]
    healthcheck:
      test: ["CMD-SHELL", "nc -w 2 $$DB_HOST 8080 </dev/null"]
      interval: 1s
      timeout: 3s
      retries: 10
