# Print what a container's main process sees, as lines of "PROBE<tab>VALUE".
say() { printf '%s\t%s\n' "$1" "$(printf %s "$2" | tr '\n\t' '| ')"; }
cgroup() { (cd /sys/fs/cgroup && cat "$@" 2>/dev/null); }  # takes the files of both versions

say command "$(tr '\0' '\n' </proc/1/cmdline)"
say directory "$(readlink /proc/1/cwd)"
say stdin "$(readlink /proc/1/fd/0 | tr -d 0-9)"
say hostname "$(hostname)"
say domainname "$(cat /proc/sys/kernel/domainname)"
tr '\n\0' '|\n' </proc/1/environ | sed 's/^/env./; s/=/\t/'
sed -nE 's/^(Uid|Gid|Groups|Umask|Cap...|NoNewPrivs|Seccomp):/status.\1/p' /proc/1/status
sed -nE 's/^Max (([a-z]+ )*[a-z]+)  +/ulimit.\1\t/p' /proc/1/limits
say oom_score_adj "$(cat /proc/1/oom_score_adj)"
say cgroup.pids "$(cgroup pids.max pids/pids.max)"
say cgroup.memory "$(cgroup memory.max memory/memory.limit_in_bytes)"
say cgroup.swap "$(cgroup memory.swap.max memory/memory.memsw.limit_in_bytes)"
say cgroup.cpu "$(cgroup cpu.max cpu/cpu.cfs_quota_us cpu/cpu.cfs_period_us)"
say cgroup.shares "$(cgroup cpu.weight cpu/cpu.shares)"
for name in core/somaxconn ipv4/ip_unprivileged_port_start ipv4/ping_group_range; do
  say "sysctl.${name#*/}" "$(cat /proc/sys/net/$name)"
done

order() { if [ "$1" = options ]; then sort; else cat; fi; }
for key in nameserver search options; do
  say "resolv.$key" "$(sed -n "s/^$key //p" /etc/resolv.conf | tr ' ' '\n' | order "$key")"
done
awk '!/^#/ { for (i = 2; i <= NF; i++) print "hosts." $i "\t" $1 }' /etc/hosts

# The options of mounts other than a tmpfs depend on the host's disk, apart from ro and rw.
awk '$2 !~ "^/(proc|sys)/" { print "mount." $2 "\t" ($2 ~ "^/(t/tmp/|dev/shm)" ? $4 : substr($4, 1, 2)) }' /proc/mounts
for path in $(find /t /run/secrets 2>/dev/null); do
  say "owner.$path" "$(stat -c %u:%g "$path")"
  say "mode.$path" "$(stat -c %A "$path")"
  if [ -f "$path" ]; then say "content.$path" "$(cat "$path" 2>&1)"; fi
done
