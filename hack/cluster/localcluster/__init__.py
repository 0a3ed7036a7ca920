"""A Kubernetes cluster for development and tests that needs neither a container engine nor a registry.

The local provider runs every component as a process on this machine. If Docker is available, the same commands manage a
kind cluster instead. The package uses only the standard library, so that it runs before anything is installed.

The modules form layers, and higher layers import lower ones:

    cli                                       the command line
    local, kind                               the two implementations of the interface in provider
    prebuilt                                  the components from packages, instead of from source
    kubernetes_tools                          kube-apiserver, etcd and helm for tests without a cluster
    addons, node, control_plane, images       the components of a local cluster
    binaries, debian, pki, cgroups, slots     the programs, certificates and host resources that they need
    processes, api, settings, commands, progress
"""
