# client shares the network of tunnel, so its port is published there and it reaches tunnel at 127.0.0.1.
name: partners
services:
  client:
    image: busybox
    network_mode: "service:tunnel"
    command: ["sh", "-c", "mkdir /tmp/w; echo client > /tmp/w/index.html; exec httpd -f -p 9090 -h /tmp/w"]
    healthcheck: { test: "wget -q -O - http://127.0.0.1:8080/hostname", interval: 3s, retries: 3 }
  tunnel:
    image: busybox
    command: ["httpd", "-f", "-p", "8080", "-h", "/etc"]
  web:
    image: busybox
    command: ["sleep", "1000"]
    init: true
    healthcheck: { test: "wget -q -O - http://tunnel:9090/", interval: 5s, retries: 6 }
