"""Keeps the volumes and the written files of containers.

The modules, in reading order:

- `compose_names`: resolves volume names in a Compose project.
- `anonymous`: passes a replica's anonymous volumes to its next container.
- `copy`: copies anonymous volumes to the container that replaces the load balancer.
- `writable_layer`: copies a replica's other files to that container.
- `written_files`: finds the data that a container has written outside its named volumes.
- `startup`: records when a container first became ready.
- `data_copy`: copies only the data of a container that cannot start to a new one.
- `moved_files`: links the files that have moved into a volume to their old place.
- `named`: creates, finds and removes named volumes.
- `directories`: copies whole directories of containers into a volume.
- `seeding`: starts a new named volume with the replicas' files.
- `seeding_labels`: the labels that record such a copy.
- `salvage`: completes an interrupted copy whose replicas are gone.
- `first_copies`: recovers an unfinished copy from the volumes that its marker lists.
- `data_container`: runs the program that copies volumes for a backup.
"""
