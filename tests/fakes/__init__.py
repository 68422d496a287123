"""What tests use instead of the real thing. There is one for each thing: use it before you write another.
tests/support/builders.py makes the jobs, groups and nodes to put into it.

To test                                     take
-------                                     ----
what a command does to the state            Machine                     tests/support/builders.py
what the scheduler plans                    Cluster                     scheduler_cluster.py
cron jobs                                   Crontab, a Cluster          cron_cluster.py
the network between tasks, sites            MeshCluster, a Machine      mesh_cluster.py
the API                                     served(), over any Machine  served.py
a command of the command line               cube(), cube_alone()        tests/support/command_line.py
    without an API                          FakeClient                  client.py
a service that reads or follows the state   Machine                     tests/support/builders.py
a service that changes it, too              FakeCluster                 cluster.py
the leader's loops, voters, proposals       LogNode, Leader             log_node.py
how a node runs its tasks                   World                       worker_world.py
    keeps up its network                    World                       network.py
    cleans up its disk                      GcNode                      gc_node.py
gossip                                      World                       gossip_world.py
images that nodes share                     blob_world()                blob_world.py
a new CA for all nodes                      World                       rotation_world.py
whole agents, with faults                                               tests/simulation

In place of                                 stands
-----------                                 ------
the replicated log                          FakeLog                     log.py
datagrams                                   MemoryNet                   memory_net.py
    their envelope, without keys            PlainSeal                   plain_seal.py
requests to other nodes                     FakeRemote                  remote.py
requests from them; a node's own tasks      FakePeers, FakeLocalTasks   cluster.py
a driver, its images and sessions           FakeDriver                  driver.py
the blobs of the cluster                    FakeBlobs                   blobs.py
a host's network and ports                  FakeNetwork, FakePorts      network.py
health checks                               FakeProber                  worker_world.py
the disk                                    FakeDisk                    disk.py
a node's keys                               keyring(), stored_values()  keys.py
the proxy that serves sites                 FakeSiteProxy               site_proxy.py
who issues their certificates               FakeAuthority               authority.py
a registry of others                        ImageRegistry               image_registry.py
a clock that is moved by hand               FakeClock                   clock.py
    the module `time`                       FakeTime                    clock.py
    an event loop that waits in no time     run_virtual(), VirtualClock tests/support/virtual_time.py
"""
