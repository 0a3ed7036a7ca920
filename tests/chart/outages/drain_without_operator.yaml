# Recorded by tests/e2e/record_outages.py. Do not edit.
events:
  failure: 31
  operator started: 240
  operator stopped: 30
  recovery: 310
  repair: 300
interval: 15
targets:
  job="nodes",namespace="a",agentworld_dev_world="gateway",pod="gateway-0",instance="10.210.1.15:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x22
    agentworld_stalled:
      ? ''
      : 0+0x22
    up:
      ? ''
      : 1+0x22
  job="nodes",namespace="a",agentworld_dev_world="gateway",pod="gateway-gateway-6b889c4954-2q8dt",instance="10.210.2.2:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x2 stale _x19
    agentworld_stalled:
      ? ''
      : 0+0x2 stale _x19
    up:
      ? ''
      : 1+0x2 stale _x19
  job="nodes",namespace="a",agentworld_dev_world="gateway",pod="gateway-gateway-6b889c4954-jxmt6",instance="10.210.2.8:8080":
    agentworld_spare_votes:
      ? ''
      : _x21 0+0x1
    agentworld_stalled:
      ? ''
      : _x21 0+0x1
    up:
      ? ''
      : _x21 1+0x1
  job="nodes",namespace="a",agentworld_dev_world="nothing",pod="nothing-0",instance="10.210.1.16:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x22
    agentworld_stalled:
      ? ''
      : 0+0x22
    up:
      ? ''
      : 1+0x22
  job="nodes",namespace="a",agentworld_dev_world="nothing",pod="nothing-gateway-79758d565d-kqjxp",instance="10.210.1.9:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x22
    agentworld_stalled:
      ? ''
      : 0+0x22
    up:
      ? ''
      : 1+0x22
  job="nodes",namespace="a",agentworld_dev_world="validator",pod="validator-0",instance="10.210.2.5:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x2 stale _x19
    agentworld_stalled:
      ? ''
      : 0+0x2 stale _x19
    up:
      ? ''
      : 1+0x2 stale _x19
  job="nodes",namespace="a",agentworld_dev_world="validator",pod="validator-0",instance="10.210.2.9:8080":
    agentworld_spare_votes:
      ? ''
      : _x21 0+0x1
    agentworld_stalled:
      ? ''
      : _x21 0+0x1
    up:
      ? ''
      : _x21 1+0x1
  ? job="nodes",namespace="a",agentworld_dev_world="validator",pod="validator-gateway-d6b45c988-r9h5c",instance="10.210.1.11:8080"
  : agentworld_spare_votes:
      ? ''
      : 0+0x2 -1+0x17 0+0x1
    agentworld_stalled:
      ? ''
      : 0+0x22
    up:
      ? ''
      : 1+0x22
  job="nodes",namespace="a",agentworld_dev_world="whole",pod="whole-0",instance="10.210.2.4:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x2 stale _x19
    agentworld_stalled:
      ? ''
      : 0+0x2 stale _x19
    up:
      ? ''
      : 1+0x2 stale _x19
  job="nodes",namespace="a",agentworld_dev_world="whole",pod="whole-0",instance="10.210.2.6:8080":
    agentworld_spare_votes:
      ? ''
      : _x21 0+0x1
    agentworld_stalled:
      ? ''
      : _x21 0+0x1
    up:
      ? ''
      : _x21 1+0x1
  job="nodes",namespace="a",agentworld_dev_world="whole",pod="whole-gateway-8466bd98-67bnt",instance="10.210.2.3:8080":
    agentworld_spare_votes:
      ? ''
      : 0+0x2 stale _x19
    agentworld_stalled:
      ? ''
      : 0+0x2 stale _x19
    up:
      ? ''
      : 1+0x2 0 stale _x18
  job="nodes",namespace="a",agentworld_dev_world="whole",pod="whole-gateway-8466bd98-v99vr",instance="10.210.2.7:8080":
    agentworld_spare_votes:
      ? ''
      : _x21 0+0x1
    agentworld_stalled:
      ? ''
      : _x21 0+0x1
    up:
      ? ''
      : _x21 1+0x1
  job="operator",namespace="agent-world",pod="agent-world-6f7b979b6-452l9",instance="10.210.1.25:8080":
    agentworld_operator_leader:
      ? ''
      : 1+0x2 stale _x19
    agentworld_operator_world_condition:
      condition="Degraded",reason="AsExpected",status="False",world="a/gateway": 1+0x2 stale _x19
      condition="Degraded",reason="AsExpected",status="False",world="a/hibernated": 1+0x2 stale _x19
      condition="Degraded",reason="AsExpected",status="False",world="a/nothing": 1+0x2 stale _x19
      condition="Degraded",reason="AsExpected",status="False",world="a/validator": 1+0x2 stale _x19
      condition="Degraded",reason="AsExpected",status="False",world="a/whole": 1+0x2 stale _x19
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/gateway": 1+0x2 stale _x19
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/hibernated": 1+0x2 stale _x19
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/nothing": 1+0x2 stale _x19
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/validator": 1+0x2 stale _x19
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/whole": 1+0x2 stale _x19
      condition="Initialized",reason="AsExpected",status="True",world="a/gateway": 1+0x2 stale _x19
      condition="Initialized",reason="AsExpected",status="True",world="a/hibernated": 1+0x2 stale _x19
      condition="Initialized",reason="AsExpected",status="True",world="a/nothing": 1+0x2 stale _x19
      condition="Initialized",reason="AsExpected",status="True",world="a/validator": 1+0x2 stale _x19
      condition="Initialized",reason="AsExpected",status="True",world="a/whole": 1+0x2 stale _x19
      condition="Moving",reason="AsExpected",status="True",world="a/gateway": 1+0x2 stale _x19
      condition="Moving",reason="AsExpected",status="True",world="a/nothing": 1+0x2 stale _x19
      condition="Moving",reason="AsExpected",status="True",world="a/validator": 1+0x2 stale _x19
      condition="Moving",reason="AsExpected",status="True",world="a/whole": 1+0x2 stale _x19
      condition="Moving",reason="Hibernated",status="False",world="a/hibernated": 1+0x2 stale _x19
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/gateway": 1+0x2 stale _x19
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/nothing": 1+0x2 stale _x19
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/validator": 1+0x2 stale _x19
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/whole": 1+0x2 stale _x19
      condition="QuorumAvailable",reason="Hibernated",status="False",world="a/hibernated": 1+0x2 stale _x19
      condition="Ready",reason="AsExpected",status="True",world="a/gateway": 1+0x2 stale _x19
      condition="Ready",reason="AsExpected",status="True",world="a/nothing": 1+0x2 stale _x19
      condition="Ready",reason="AsExpected",status="True",world="a/validator": 1+0x2 stale _x19
      condition="Ready",reason="AsExpected",status="True",world="a/whole": 1+0x2 stale _x19
    agentworld_operator_worlds:
      ? ''
      : 5+0x2 stale _x19
    up:
      ? ''
      : 1+0x2 stale _x19
  job="operator",namespace="agent-world",pod="agent-world-6f7b979b6-btrld",instance="10.210.1.27:8080":
    agentworld_operator_leader:
      ? ''
      : _x17 0+0x5
    agentworld_operator_worlds:
      ? ''
      : _x17 0+0x5
    up:
      ? ''
      : _x17 1+0x5
  job="operator",namespace="agent-world",pod="agent-world-6f7b979b6-rtrjd",instance="10.210.1.28:8080":
    agentworld_operator_degraded:
      reason="Unschedulable",world="a/gateway": _x17 1+0x3 stale _x1
      reason="Unschedulable",world="a/validator": _x17 1+0x3 stale _x1
      reason="Unschedulable",world="a/whole": _x17 1+0x3 stale _x1
    agentworld_operator_leader:
      ? ''
      : _x17 1+0x5
    agentworld_operator_world_condition:
      condition="Degraded",reason="AsExpected",status="False",world="a/gateway": _x21 1+0x1
      condition="Degraded",reason="AsExpected",status="False",world="a/hibernated": _x17 1+0x5
      condition="Degraded",reason="AsExpected",status="False",world="a/nothing": _x17 1+0x5
      condition="Degraded",reason="AsExpected",status="False",world="a/validator": _x21 1+0x1
      condition="Degraded",reason="AsExpected",status="False",world="a/whole": _x21 1+0x1
      condition="Degraded",reason="Unschedulable",status="True",world="a/gateway": _x17 1+0x3 stale _x1
      condition="Degraded",reason="Unschedulable",status="True",world="a/validator": _x17 1+0x3 stale _x1
      condition="Degraded",reason="Unschedulable",status="True",world="a/whole": _x17 1+0x3 stale _x1
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/gateway": _x17 1+0x5
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/hibernated": _x17 1+0x5
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/nothing": _x17 1+0x5
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/validator": _x17 1+0x5
      condition="FaultTolerant",reason="NoFaultTolerated",status="False",world="a/whole": _x17 1+0x5
      condition="Initialized",reason="AsExpected",status="True",world="a/gateway": _x17 1+0x5
      condition="Initialized",reason="AsExpected",status="True",world="a/hibernated": _x17 1+0x5
      condition="Initialized",reason="AsExpected",status="True",world="a/nothing": _x17 1+0x5
      condition="Initialized",reason="AsExpected",status="True",world="a/validator": _x17 1+0x5
      condition="Initialized",reason="AsExpected",status="True",world="a/whole": _x17 1+0x5
      condition="Moving",reason="AsExpected",status="True",world="a/gateway": _x17 1+0x5
      condition="Moving",reason="AsExpected",status="True",world="a/nothing": _x17 1+0x5
      condition="Moving",reason="AsExpected",status="True",world="a/validator": _x21 1+0x1
      condition="Moving",reason="AsExpected",status="True",world="a/whole": _x21 1+0x1
      condition="Moving",reason="Hibernated",status="False",world="a/hibernated": _x17 1+0x5
      condition="Moving",reason="NodesUnreachable",status="Unknown",world="a/validator": _x17 1+0x3 stale _x1
      condition="Moving",reason="NodesUnreachable",status="Unknown",world="a/whole": _x17 1+0x3 stale _x1
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/gateway": _x17 1+0x5
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/nothing": _x17 1+0x5
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/validator": _x21 1+0x1
      condition="QuorumAvailable",reason="AsExpected",status="True",world="a/whole": _x21 1+0x1
      condition="QuorumAvailable",reason="Hibernated",status="False",world="a/hibernated": _x17 1+0x5
      condition="QuorumAvailable",reason="QuorumLost",status="False",world="a/validator": _x17 1+0x3 stale _x1
      condition="QuorumAvailable",reason="QuorumLost",status="False",world="a/whole": _x17 1+0x3 stale _x1
      condition="Ready",reason="AsExpected",status="True",world="a/gateway": _x21 1+0x1
      condition="Ready",reason="AsExpected",status="True",world="a/nothing": _x17 1+0x5
      condition="Ready",reason="AsExpected",status="True",world="a/validator": _x21 1+0x1
      condition="Ready",reason="AsExpected",status="True",world="a/whole": _x21 1+0x1
      condition="Ready",reason="QuorumLost",status="False",world="a/validator": _x17 1+0x3 stale _x1
      condition="Ready",reason="QuorumLost",status="False",world="a/whole": _x17 1+0x3 stale _x1
      condition="Ready",reason="Starting",status="False",world="a/gateway": _x17 1+0x3 stale _x1
    agentworld_operator_worlds:
      ? ''
      : _x17 5+0x5
    up:
      ? ''
      : _x17 1+0x5
  job="operator",namespace="agent-world",pod="agent-world-6f7b979b6-tmmgb",instance="10.210.1.26:8080":
    agentworld_operator_leader:
      ? ''
      : 0+0x2 stale _x19
    agentworld_operator_worlds:
      ? ''
      : 0+0x2 stale _x19
    up:
      ? ''
      : 1+0x2 stale _x19
