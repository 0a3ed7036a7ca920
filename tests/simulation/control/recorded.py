"""The steps that some seeds once drew, and that found a fault. Each new kind of edit changes what a seed draws."""

from tests.simulation.control.edits import Step

_STEPS = {
    369: """
        go-offline:1397 settle:1 declare-key:7303 wait:8 undo:0 wait:3 replace-governance:9443 wait:5 undo:0 settle:1
        pause:5345 wait:1 undo:0 replace-governance:4598 wait:1 scale:1282 wait:1 outage:1085 wait-for-directory:12
        undo:0 wait:1 settle:1 rotate:7477 wait:2 revoke:2797 wait:5 configure:9521 wait-for-directory:12 undo:0
        wait:3 configure:7438 wait:3 settle:1 scale-followers:2914 undo:0 wait:1 revoke:6475 wait:5 settle:1
    """,
    404: """
        scale-followers:9034 wait:1 undo:0 declare-key:1147 wait:1 undo:0 wait:3 schedule:9134 wait-for-directory:12
        outage:2906 wait-for-directory:12 settle:1 go-offline:6884 wait-for-directory:12 undo:0 wait:1
        scale-followers:8095 wait:1 settle:0 revoke:2222 wait-for-directory:12 scale-followers:2117 wait:1 undo:0
        scale-followers:7675 wait:8 settle:1 pass-time:8249 wait:5 scale:4347 wait:5 settle:1
    """,
    2619377845: """
        back-up:6089 settle:1 patch-validator:8428 wait-for-directory:12 back-up:9167 wait:3 settle:0 schedule:8134
        wait:8 govern:1708 wait-for-directory:12 go-offline:5488 wait:2 undo:0 wait:3 settle:0 rotate:6180 wait:5
        rotate:9798 wait:5 settle:1 sign:4911 wait:1 rotate:1439 wait:3 settle:1
    """,
    2782255709: """
        scale:5314 wait-for-directory:12 undo:0 scale:4780 wait-for-directory:12 settle:1 scale:5467 wait:3
        pass-time:3106 wait-for-directory:12 declare-validator:7463 wait:1 settle:1 scale:4132 wait:2 revoke:5345
        wait:1 undo:223 wait:2 scale:3041 wait:1 settle:1 revoke:958 wait:2 hibernate:6803 wait:5 revoke:8392 wait:1
        configure:3659 wait:1 undo:0 settle:0
    """,
    3875658659: """
        go-offline:2497 settle:1 sign:4980 wait:5 restart:210 wait:8 revoke:2126 settle:0 revoke:4981
        wait-for-directory:12 pause:1367 wait-for-directory:12 settle:1 revoke:5157 wait:8 revoke:8575
        wait-for-directory:12 go-offline:5350 wait-for-directory:12 undo:0 wait:3 rotate:1941 wait:8 settle:1
        scale-followers:1039 undo:0 wait:1 apply-old:1367 wait-for-directory:12 restart:2645 wait-for-directory:12
        undo:0 revoke:7578 wait:5 settle:1
    """,
}


def recorded_steps(seed: int) -> list[Step]:
    return [(name, int(number)) for name, number in (word.split(":") for word in _STEPS[seed].split())]
