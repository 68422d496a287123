"""Test doubles. Look for an existing fake here before you write a new one.

tests/support/builders.py builds the jobs, groups and nodes that the fakes work with.

  To test                                   Use
  -------                                   ---
  a command's effect on the state           Machine                     tests/support/builders.py
  the scheduler's plans                     Cluster                     scheduler_cluster.py
  cron jobs                                 Crontab, a Cluster          cron_cluster.py
  autoscaling                               AutoscaledCluster           autoscaled_cluster.py
  the task network and sites                MeshCluster, a Machine      mesh_cluster.py
  the sites' DNS records                    DnsCluster, a Cluster       dns_cluster.py
  the API                                   served(), over any Machine  served.py
  a CLI command                             cube(), cube_alone()        tests/support/command_line.py
  a CLI command without an API              FakeClient                  client.py
  a service that reads or watches the state Machine                     tests/support/builders.py
  a service that also changes the state     FakeCluster                 cluster.py
  leader loops, voters and proposals        LogNode, Leader             log_node.py
  how a node runs its tasks                 World                       worker_world.py
  how a node maintains its network          World                       network.py
  how a node cleans up its disk             GcNode                      gc_node.py
  gossip                                    World                       gossip_world.py
  blob transfers between nodes              blob_world()                blob_world.py
  CA rotation                               World                       rotation_world.py
  whole agents, with faults                                             tests/simulation

  To replace                                Use
  ----------                                ---
  the replicated log                        FakeLog                     log.py
  a node's volumes and backups, for the API FakeLocalVolumes            local_volumes.py
  a node's Docker volumes                   FakeVolumeDisk              standbys.py
  a standby's transfer                      FakeStandbyTransfer         standbys.py
  a node's failed attempts                  FakeFailures                failures.py
  datagrams                                 MemoryNet                   memory_net.py
  datagram encryption                       PlainSeal                   plain_seal.py
  requests to other nodes                   FakeRemote                  remote.py
  requests from other nodes                 FakePeers                   cluster.py
  a node's own tasks                        FakeLocalTasks              cluster.py
  a driver, its images and sessions         FakeDriver                  driver.py
  the cluster's blob store                  FakeBlobs                   blobs.py
  a host's network and ports                FakeNetwork, FakePorts      network.py
  health checks                             FakeProber                  worker_world.py
  the disk                                  FakeDisk                    disk.py
  a node's keys                             keyring(), stored_values()  keys.py
  the proxy that serves sites               FakeSiteProxy               site_proxy.py
  the LAN of the floating address           FakeLan, FakeLanHost        lan.py
  the issuer of site certificates           FakeAuthority               authority.py
  a DNS provider                            FakeDnsProvider             dns_provider.py
  the delivery of notifications             FakeSender                  sender.py
  an external image registry                ImageRegistry               image_registry.py
  a clock (advanced manually)               FakeClock                   clock.py
  the `time` module                         FakeTime                    clock.py
  an event loop (in virtual time)           run_virtual(), VirtualClock tests/support/virtual_time.py
"""
