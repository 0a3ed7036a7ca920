# Recorded by tests/e2e/record_outages.py. Do not edit.
events:
  failure: 30
  operator killed: 240
  recovery: 386
  repair: 330
  restart of the validator of backup: 90
interval: 15
targets:
  job="nodes",namespace="a",agentworld_dev_world="backup",pod="backup-0",instance="10.210.1.19:8080":
    agentworld_bucket_age_seconds:
      ? ''
      : 9 24 39 54 69 84 99 stale _x20
    agentworld_bucket_height:
      ? ''
      : 1+0x6 stale _x20
    agentworld_head_height:
      ? ''
      : 1+0x6 stale _x20
    agentworld_spare_votes:
      ? ''
      : 0+0x6 stale _x20
    agentworld_stalled:
      ? ''
      : 0+0x6 stale _x20
    up:
      ? ''
      : 1+0x6 stale _x20
  job="nodes",namespace="a",agentworld_dev_world="backup",pod="backup-0",instance="10.210.1.22:8080":
    agentworld_bucket_age_seconds:
      ? ''
      : _x7 6 21 36 51 66 81 96 111 126 141 156 171 186 201 216 231 246 261 276 291 306
    agentworld_bucket_height:
      ? ''
      : _x7 0+0x20
    agentworld_head_height:
      ? ''
      : _x7 1+0x20
    agentworld_spare_votes:
      ? ''
      : _x7 0+0x20
    agentworld_stalled:
      ? ''
      : _x7 0+0x20
    up:
      ? ''
      : _x7 1+0x20
  job="nodes",namespace="a",agentworld_dev_world="backup",pod="backup-gateway-58b6c96446-7454j",instance="10.210.1.12:8080":
    agentworld_bucket_age_seconds:
      ? ''
      : 0+0x27
    agentworld_bucket_height:
      ? ''
      : 0+0x27
    agentworld_head_height:
      ? ''
      : 1+0x27
    agentworld_spare_votes:
      ? ''
      : 0+0x6 -1 0+0x19
    agentworld_stalled:
      ? ''
      : 0+0x27
    up:
      ? ''
      : 1+0x27
  job="nodes",namespace="a",agentworld_dev_world="deleted",pod="deleted-0",instance="10.210.2.18:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x2 stale _x24
    agentworld_stalled:
      ? ''
      : 0+0x2 stale _x24
    up:
      ? ''
      : 1+0x2 0+0x20 stale _x3
  job="nodes",namespace="a",agentworld_dev_world="deleted",pod="deleted-gateway-85f44b7f97-zl8jr",instance="10.210.2.9:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x2 stale _x24
    agentworld_stalled:
      ? ''
      : 0+0x2 stale _x24
    up:
      ? ''
      : 1+0x2 0+0x20 stale _x3
  job="nodes",namespace="a",agentworld_dev_world="gateway",pod="gateway-0",instance="10.210.1.15:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x27
    agentworld_stalled:
      ? ''
      : 0+0x27
    up:
      ? ''
      : 1+0x27
  job="nodes",namespace="a",agentworld_dev_world="gateway",pod="gateway-gateway-6b889c4954-76jnz",instance="10.210.2.4:8080":
    agentworld_spare_votes:
      ? ''
      : _x26 0+0x1
    agentworld_stalled:
      ? ''
      : _x26 0+0x1
    up:
      ? ''
      : _x24 0+0x1 1+0x1
  job="nodes",namespace="a",agentworld_dev_world="gateway",pod="gateway-gateway-6b889c4954-c9zxf",instance="10.210.2.4:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x2 stale _x24
    agentworld_stalled:
      ? ''
      : 0+0x2 stale _x24
    up:
      ? ''
      : 1+0x2 0+0x20 stale _x3
  job="nodes",namespace="a",agentworld_dev_world="hibernated",pod="hibernated-0",instance="10.210.2.17:8080":
    agentworld_spare_votes:
      ? ''
      : 0 stale _x26
    agentworld_stalled:
      ? ''
      : 0 stale _x26
    up:
      ? ''
      : 1 stale _x26
  ? job="nodes",namespace="a",agentworld_dev_world="hibernated",pod="hibernated-gateway-85c664bf68-mg957",instance="10.210.2.8:8080"
  : agentworld_spare_votes:
      ? ''
      : 0 stale _x26
    agentworld_stalled:
      ? ''
      : 0 stale _x26
    up:
      ? ''
      : 1 stale _x26
  job="nodes",namespace="a",agentworld_dev_world="nothing",pod="nothing-0",instance="10.210.1.16:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x27
    agentworld_stalled:
      ? ''
      : 0+0x27
    up:
      ? ''
      : 1+0x27
  job="nodes",namespace="a",agentworld_dev_world="nothing",pod="nothing-gateway-79758d565d-kqjxp",instance="10.210.1.9:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x27
    agentworld_stalled:
      ? ''
      : 0+0x27
    up:
      ? ''
      : 1+0x27
  job="nodes",namespace="a",agentworld_dev_world="quorum",pod="far-a",instance="10.210.2.16:8080":
    agentworld_spare_votes:
      ? ''
      : 1+0x2 stale _x24
    agentworld_stalled:
      ? ''
      : 0+0x2 stale _x24
    up:
      ? ''
      : 1+0x2 0+0x20 stale _x3
  job="nodes",namespace="a",agentworld_dev_world="quorum",pod="far-a",instance="10.210.2.6:8080":
    agentworld_spare_votes:
      ? ''
      : _x25 -2 1+0x1
    agentworld_stalled:
      ? ''
      : _x25 0+0x2
    up:
      ? ''
      : _x24 0 1+0x2
  job="nodes",namespace="a",agentworld_dev_world="quorum",pod="far-b",instance="10.210.2.19:8080":
    agentworld_spare_votes:
      ? ''
      : 1+0x2 stale _x24
    agentworld_stalled:
      ? ''
      : 0+0x2 stale _x24
    up:
      ? ''
      : 1+0x2 0+0x20 stale _x3
  job="nodes",namespace="a",agentworld_dev_world="quorum",pod="far-b",instance="10.210.2.7:8080":
    agentworld_spare_votes:
      ? ''
      : _x25 -2 1+0x1
    agentworld_stalled:
      ? ''
      : _x25 0+0x2
    up:
      ? ''
      : _x24 0 1+0x2
  job="nodes",namespace="a",agentworld_dev_world="quorum",pod="quorum-0",instance="10.210.1.20:8080":
    agentworld_spare_votes:
      ? ''
      : 1+0x2 -1+0x22 1+0x1
    agentworld_stalled:
      ? ''
      : 0+0x27
    up:
      ? ''
      : 1+0x27
  job="nodes",namespace="a",agentworld_dev_world="quorum",pod="quorum-1",instance="10.210.1.21:8080":
    agentworld_spare_votes:
      ? ''
      : 1+0x2 -1+0x22 1+0x1
    agentworld_stalled:
      ? ''
      : 0+0x27
    up:
      ? ''
      : 1+0x27
  job="nodes",namespace="a",agentworld_dev_world="quorum",pod="quorum-gateway-cc9949f48-mlx2x",instance="10.210.1.14:8080":
    agentworld_spare_votes:
      ? ''
      : 1+0x2 -1+0x22 1+0x1
    agentworld_stalled:
      ? ''
      : 0+0x27
    up:
      ? ''
      : 1+0x27
  job="nodes",namespace="a",agentworld_dev_world="validator",pod="validator-0",instance="10.210.2.12:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x2 stale _x24
    agentworld_stalled:
      ? ''
      : 0+0x2 stale _x24
    up:
      ? ''
      : 1+0x2 0+0x20 stale _x3
  job="nodes",namespace="a",agentworld_dev_world="validator",pod="validator-0",instance="10.210.2.3:8080":
    agentworld_spare_votes:
      ? ''
      : _x26 0+0x1
    agentworld_stalled:
      ? ''
      : _x26 0+0x1
    up:
      ? ''
      : _x24 0+0x1 1+0x1
  ? job="nodes",namespace="a",agentworld_dev_world="validator",pod="validator-gateway-d6b45c988-r9h5c",instance="10.210.1.11:8080"
  : agentworld_spare_votes:
      ? ''
      : 0+0x2 -1+0x22 0+0x1
    agentworld_stalled:
      ? ''
      : 0+0x27
    up:
      ? ''
      : 1+0x27
  job="nodes",namespace="a",agentworld_dev_world="whole",pod="whole-0",instance="10.210.2.10:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x2 stale _x24
    agentworld_stalled:
      ? ''
      : 0+0x2 stale _x24
    up:
      ? ''
      : 1+0x2 0+0x20 stale _x3
  job="nodes",namespace="a",agentworld_dev_world="whole",pod="whole-0",instance="10.210.2.5:8080":
    agentworld_spare_votes:
      ? ''
      : _x26 0+0x1
    agentworld_stalled:
      ? ''
      : _x26 0+0x1
    up:
      ? ''
      : _x24 0+0x1 1+0x1
  job="nodes",namespace="a",agentworld_dev_world="whole",pod="whole-gateway-8466bd98-2szd7",instance="10.210.2.2:8080":
    agentworld_spare_votes:
      ? ''
      : _x26 0+0x1
    agentworld_stalled:
      ? ''
      : _x26 0+0x1
    up:
      ? ''
      : _x24 0+0x1 1+0x1
  job="nodes",namespace="a",agentworld_dev_world="whole",pod="whole-gateway-8466bd98-bfrbh",instance="10.210.2.5:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x2 stale _x24
    agentworld_stalled:
      ? ''
      : 0+0x2 stale _x24
    up:
      ? ''
      : 1+0x2 0+0x20 stale _x3
  job="operator",namespace="agent-world",pod="agent-world-6f7b979b6-kbx5l",instance="10.210.1.7:8080":
    agentworld_operator_leader:
      ? ''
      : 0+0x16 stale _x10
    agentworld_operator_worlds:
      ? ''
      : 0+0x16 stale _x10
    up:
      ? ''
      : 1+0x16 stale _x10
  job="operator",namespace="agent-world",pod="agent-world-6f7b979b6-v94v2",instance="10.210.1.6:8080":
    agentworld_operator_degraded:
      reason="NodesNotReady",world="a/quorum": _x3 1+0x13 stale _x10
      reason="NodesNotReady",world="a/validator": _x4 1+0x12 stale _x10
      reason="NodesNotReady",world="a/whole": _x5 1+0x1 stale _x20
      reason="NotBackedUp",world="a/backup": _x8 1+0x8 stale _x10
      reason="Unschedulable",world="a/gateway": _x7 1+0x9 stale _x10
      reason="Unschedulable",world="a/whole": _x7 1+0x9 stale _x10
    agentworld_operator_leader:
      ? ''
      : 1+0x16 stale _x10
    agentworld_operator_world_condition:
      condition="Degraded",reason="AsExpected",status="False",world="a/backup": 1+0x6 stale _x20
      condition="Degraded",reason="AsExpected",status="False",world="a/deleted": 1+0x2 stale _x24
      condition="Degraded",reason="AsExpected",status="False",world="a/gateway": 1+0x6 stale _x20
      condition="Degraded",reason="AsExpected",status="False",world="a/hibernated": 1+0x16 stale _x10
      condition="Degraded",reason="AsExpected",status="False",world="a/nothing": 1+0x16 stale _x10
      condition="Degraded",reason="AsExpected",status="False",world="a/quorum": 1+0x2 stale _x24
      condition="Degraded",reason="AsExpected",status="False",world="a/validator": 1+0x3 stale _x23
      condition="Degraded",reason="AsExpected",status="False",world="a/whole": 1+0x3 stale _x23
      condition="Degraded",reason="NodesNotReady",status="True",world="a/quorum": _x3 1+0x13 stale _x10
      condition="Degraded",reason="NodesNotReady",status="True",world="a/validator": _x4 1+0x12 stale _x10
      condition="Degraded",reason="NodesNotReady",status="True",world="a/whole": _x4 1+0x2 stale _x20
      condition="Degraded",reason="NotBackedUp",status="True",world="a/backup": _x7 1+0x9 stale _x10
      condition="Degraded",reason="Unschedulable",status="True",world="a/gateway": _x7 1+0x9 stale _x10
      condition="Degraded",reason="Unschedulable",status="True",world="a/whole": _x7 1+0x9 stale _x10
      condition="FaultTolerant",reason="AsExpected",status="True",world="a/quorum": 1+0x2 stale _x24
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/backup": 1+0x16 stale _x10
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/deleted": 1+0x2 stale _x24
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/gateway": 1+0x16 stale _x10
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/hibernated": 1+0x16 stale _x10
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/nothing": 1+0x16 stale _x10
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/validator": 1+0x16 stale _x10
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/whole": 1+0x16 stale _x10
      condition="FaultTolerant",reason="QuorumLost",status="False",world="a/quorum": _x3 1+0x13 stale _x10
      condition="Initialized",reason="AsExpected",status="True",world="a/backup": 1+0x16 stale _x10
      condition="Initialized",reason="AsExpected",status="True",world="a/deleted": 1+0x2 stale _x24
      condition="Initialized",reason="AsExpected",status="True",world="a/gateway": 1+0x16 stale _x10
      condition="Initialized",reason="AsExpected",status="True",world="a/hibernated": 1+0x16 stale _x10
      condition="Initialized",reason="AsExpected",status="True",world="a/nothing": 1+0x16 stale _x10
      condition="Initialized",reason="AsExpected",status="True",world="a/quorum": 1+0x16 stale _x10
      condition="Initialized",reason="AsExpected",status="True",world="a/validator": 1+0x16 stale _x10
      condition="Initialized",reason="AsExpected",status="True",world="a/whole": 1+0x16 stale _x10
      condition="Moving",reason="AsExpected",status="True",world="a/backup": 1+0x16 stale _x10
      condition="Moving",reason="AsExpected",status="True",world="a/deleted": 1+0x2 stale _x24
      condition="Moving",reason="AsExpected",status="True",world="a/gateway": 1+0x16 stale _x10
      condition="Moving",reason="AsExpected",status="True",world="a/hibernated": 1 stale _x26
      condition="Moving",reason="AsExpected",status="True",world="a/nothing": 1+0x16 stale _x10
      condition="Moving",reason="AsExpected",status="True",world="a/quorum": 1+0x16 stale _x10
      condition="Moving",reason="AsExpected",status="True",world="a/validator": 1+0x3 stale _x23
      condition="Moving",reason="AsExpected",status="True",world="a/whole": 1+0x3 stale _x23
      condition="Moving",reason="Hibernated",status="False",world="a/hibernated": _x1 1+0x15 stale _x10
      condition="Moving",reason="NodesUnreachable",status="Unknown",world="a/validator": _x4 1+0x12 stale _x10
      condition="Moving",reason="NodesUnreachable",status="Unknown",world="a/whole": _x4 1+0x12 stale _x10
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/backup": 1+0x6 stale 1+0x8 stale _x10
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/deleted": 1+0x2 stale _x24
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/gateway": 1+0x16 stale _x10
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/hibernated": 1 stale _x26
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/nothing": 1+0x16 stale _x10
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/quorum": 1+0x2 stale _x24
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/validator": 1+0x3 stale _x23
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/whole": 1+0x3 stale _x23
      condition="QuorumAvailable",reason="Hibernated",status="False",world="a/hibernated": _x1 1+0x15 stale _x10
      condition="QuorumAvailable",reason="QuorumLost",status="False",world="a/quorum": _x3 1+0x13 stale _x10
      condition="QuorumAvailable",reason="QuorumLost",status="False",world="a/validator": _x4 1+0x12 stale _x10
      condition="QuorumAvailable",reason="QuorumLost",status="False",world="a/whole": _x4 1+0x12 stale _x10
      condition="QuorumAvailable",reason="Restarting",status="False",world="a/backup": _x7 1 stale _x19
      condition="Ready",reason="AsExpected",status="True",world="a/backup": 1+0x6 stale 1+0x8 stale _x10
      condition="Ready",reason="AsExpected",status="True",world="a/deleted": 1+0x2 stale _x24
      condition="Ready",reason="AsExpected",status="True",world="a/gateway": 1+0x6 stale _x20
      condition="Ready",reason="AsExpected",status="True",world="a/hibernated": 1 stale _x26
      condition="Ready",reason="AsExpected",status="True",world="a/nothing": 1+0x16 stale _x10
      condition="Ready",reason="AsExpected",status="True",world="a/quorum": 1+0x2 stale _x24
      condition="Ready",reason="AsExpected",status="True",world="a/validator": 1+0x3 stale _x23
      condition="Ready",reason="AsExpected",status="True",world="a/whole": 1+0x3 stale _x23
      condition="Ready",reason="QuorumLost",status="False",world="a/quorum": _x3 1+0x13 stale _x10
      condition="Ready",reason="QuorumLost",status="False",world="a/validator": _x4 1+0x12 stale _x10
      condition="Ready",reason="QuorumLost",status="False",world="a/whole": _x4 1+0x12 stale _x10
      condition="Ready",reason="Restarting",status="False",world="a/backup": _x7 1 stale _x19
      condition="Ready",reason="Starting",status="False",world="a/gateway": _x7 1+0x9 stale _x10
    agentworld_operator_worlds:
      ? ''
      : 8+0x2 7+0x13 stale _x10
    up:
      ? ''
      : 1+0x16 stale _x10
  job="operator",namespace="agent-world",pod="agent-world-6f7b979b6-wpblc",instance="10.210.1.24:8080":
    agentworld_operator_leader:
      ? ''
      : _x18 0+0x9
    agentworld_operator_worlds:
      ? ''
      : _x18 0+0x9
    up:
      ? ''
      : _x17 0 1+0x9
  job="operator",namespace="agent-world",pod="agent-world-6f7b979b6-xnm8g",instance="10.210.1.23:8080":
    agentworld_operator_degraded:
      reason="NodesNotReady",world="a/quorum": _x19 1+0x6 stale _x1
      reason="NodesNotReady",world="a/validator": _x19 1+0x6 stale _x1
      reason="NodesNotReady",world="a/whole": _x24 1+0x1 stale _x1
      reason="NotBackedUp",world="a/backup": _x19 1+0x8
      reason="Unschedulable",world="a/gateway": _x19 1+0x4 stale _x3
      reason="Unschedulable",world="a/whole": _x19 1+0x4 stale _x3
    agentworld_operator_leader:
      ? ''
      : _x17 0+0x1 1+0x8
    agentworld_operator_world_condition:
      condition="Degraded",reason="AsExpected",status="False",world="a/gateway": _x23 1+0x4
      condition="Degraded",reason="AsExpected",status="False",world="a/hibernated": _x19 1+0x8
      condition="Degraded",reason="AsExpected",status="False",world="a/nothing": _x19 1+0x8
      condition="Degraded",reason="AsExpected",status="False",world="a/quorum": _x26 1+0x1
      condition="Degraded",reason="AsExpected",status="False",world="a/validator": _x26 1+0x1
      condition="Degraded",reason="AsExpected",status="False",world="a/whole": _x26 1+0x1
      condition="Degraded",reason="NodesNotReady",status="True",world="a/quorum": _x19 1+0x6 stale _x1
      condition="Degraded",reason="NodesNotReady",status="True",world="a/validator": _x19 1+0x6 stale _x1
      condition="Degraded",reason="NodesNotReady",status="True",world="a/whole": _x24 1+0x1 stale _x1
      condition="Degraded",reason="NotBackedUp",status="True",world="a/backup": _x19 1+0x8
      condition="Degraded",reason="Unschedulable",status="True",world="a/gateway": _x19 1+0x3 stale _x4
      condition="Degraded",reason="Unschedulable",status="True",world="a/whole": _x19 1+0x4 stale _x3
      condition="FaultTolerant",reason="AsExpected",status="True",world="a/quorum": _x26 1+0x1
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/backup": _x19 1+0x8
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/gateway": _x19 1+0x8
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/hibernated": _x19 1+0x8
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/nothing": _x19 1+0x8
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/validator": _x19 1+0x8
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/whole": _x19 1+0x8
      condition="FaultTolerant",reason="QuorumLost",status="False",world="a/quorum": _x19 1+0x6 stale _x1
      condition="Initialized",reason="AsExpected",status="True",world="a/backup": _x19 1+0x8
      condition="Initialized",reason="AsExpected",status="True",world="a/gateway": _x19 1+0x8
      condition="Initialized",reason="AsExpected",status="True",world="a/hibernated": _x19 1+0x8
      condition="Initialized",reason="AsExpected",status="True",world="a/nothing": _x19 1+0x8
      condition="Initialized",reason="AsExpected",status="True",world="a/quorum": _x19 1+0x8
      condition="Initialized",reason="AsExpected",status="True",world="a/validator": _x19 1+0x8
      condition="Initialized",reason="AsExpected",status="True",world="a/whole": _x19 1+0x8
      condition="Moving",reason="AsExpected",status="True",world="a/backup": _x19 1+0x8
      condition="Moving",reason="AsExpected",status="True",world="a/gateway": _x19 1+0x8
      condition="Moving",reason="AsExpected",status="True",world="a/nothing": _x19 1+0x8
      condition="Moving",reason="AsExpected",status="True",world="a/quorum": _x19 1+0x8
      condition="Moving",reason="AsExpected",status="True",world="a/validator": _x26 1+0x1
      condition="Moving",reason="AsExpected",status="True",world="a/whole": _x26 1+0x1
      condition="Moving",reason="Hibernated",status="False",world="a/hibernated": _x19 1+0x8
      condition="Moving",reason="NodesUnreachable",status="Unknown",world="a/validator": _x19 1+0x6 stale _x1
      condition="Moving",reason="NodesUnreachable",status="Unknown",world="a/whole": _x19 1+0x6 stale _x1
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/backup": _x19 1+0x8
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/gateway": _x19 1+0x8
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/nothing": _x19 1+0x8
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/quorum": _x26 1+0x1
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/validator": _x26 1+0x1
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/whole": _x26 1+0x1
      condition="QuorumAvailable",reason="Hibernated",status="False",world="a/hibernated": _x19 1+0x8
      condition="QuorumAvailable",reason="QuorumLost",status="False",world="a/quorum": _x19 1+0x6 stale _x1
      condition="QuorumAvailable",reason="QuorumLost",status="False",world="a/validator": _x19 1+0x6 stale _x1
      condition="QuorumAvailable",reason="QuorumLost",status="False",world="a/whole": _x19 1+0x6 stale _x1
      condition="Ready",reason="AsExpected",status="True",world="a/backup": _x19 1+0x8
      condition="Ready",reason="AsExpected",status="True",world="a/gateway": _x26 1+0x1
      condition="Ready",reason="AsExpected",status="True",world="a/nothing": _x19 1+0x8
      condition="Ready",reason="AsExpected",status="True",world="a/quorum": _x26 1+0x1
      condition="Ready",reason="AsExpected",status="True",world="a/validator": _x26 1+0x1
      condition="Ready",reason="AsExpected",status="True",world="a/whole": _x26 1+0x1
      condition="Ready",reason="QuorumLost",status="False",world="a/quorum": _x19 1+0x6 stale _x1
      condition="Ready",reason="QuorumLost",status="False",world="a/validator": _x19 1+0x6 stale _x1
      condition="Ready",reason="QuorumLost",status="False",world="a/whole": _x19 1+0x6 stale _x1
      condition="Ready",reason="Starting",status="False",world="a/gateway": _x19 1+0x6 stale _x1
    agentworld_operator_worlds:
      ? ''
      : _x17 0+0x1 7+0x8
    up:
      ? ''
      : _x17 1+0x10
