# Print the facts that survey.py reads, one per line. Change nothing, and assume only a POSIX shell.
exec 2>/dev/null
fact() { name=$1; shift; for value; do echo "$name $value"; done; }
has() { command -v "$1" >/dev/null; }
service() { systemctl show --value --property "$1" cube; }

fact system "$(. /etc/os-release && echo "$PRETTY_NAME")"
fact kernel "$(uname -s)"
fact machine "$(uname -m)"
fact libc "$(getconf GNU_LIBC_VERSION)"
[ -d /run/systemd/system ] || exit 0
fact has systemd
fact machine_id "$(cat /etc/machine-id)"
# Containers share the kernel's boot id, so add the start time of their init process.
fact boot "$(cat /proc/sys/kernel/random/boot_id)/$(cut -d' ' -f22 /proc/1/stat)"

for program in apt-get dnf dockerd wg wireguard-go nft iptables ip conntrack rsync tar gzip apparmor_parser; do
  ! has $program || fact has $program
done
! has snap || ! snap list docker >/dev/null || fact has dockerd docker-snap
! systemctl is-active --quiet docker snap.docker.dockerd || fact has running-docker
! { [ -d /sys/module/wireguard ] || modprobe -n wireguard >/dev/null; } || fact has wireguard-go
grep -q Y /sys/module/apparmor/parameters/enabled || fact has apparmor_parser
! grep -q '^ENABLED=yes' /etc/ufw/ufw.conf || fact firewall ufw
! systemctl is-active --quiet firewalld || fact firewall firewalld
! grep -qF 'cube+' /etc/firewalld/zones/trusted.xml || fact has trusted-zone
fact family $(. /etc/os-release && echo "$ID")

# The source address of the default route comes first.
fact address $(ip -4 route get 192.0.2.1 | sed -n 's/.* src \([0-9.]*\).*/\1/p') $(hostname -I)
fact tcp $(sed -n 's/^ *[0-9]*: [0-9A-F]*:\([0-9A-F]*\) 0*:0000 0A .*/\1/p' /proc/net/tcp /proc/net/tcp6)
fact udp $(sed -n 's/^ *[0-9]*: [0-9A-F]*:\([0-9A-F]*\) 0*:0000 .*/\1/p' /proc/net/udp /proc/net/udp6)

program=$(service ExecStart | sed -n 's/^{ path=\([^;]*\) ;.*/\1/p')
fact program "${program:=/usr/local/bin/cube}"
fact sha256 "$(sha256sum <"$program" | cut -c1-64)"
! head -n 3 "$program" | grep -aq '^\(#!\|...exec. \).*python' || fact has python-program
fact service "$(service ActiveState)"
# The executable runs from a directory that is named in its header.
unpacked=$(head -n 20 "$program" | sed -n 's/^name=\([^ ]*\) .*/\1/p')
[ -z "$unpacked" ] || readlink "/proc/$(service MainPID)/exe" | grep -qF "/$unpacked/" || fact has stale-agent

sed 's/^/config /' /etc/cube/cube.toml
echo
data_dir=$(sed -n "s/^ *data_dir *= *[\"']\([^\"']*\).*/\1/p" /etc/cube/cube.toml)
sed 's/^/record /' "${data_dir:-/var/lib/cube}/node.json"
exit 0
