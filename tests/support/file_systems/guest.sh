#!/busybox sh
# The first process of the guest in real_nfs.py: serves NFS to itself, mounts it twice, and runs the test's command.
# The guest's root is the machine's, read-only. It can write only to the test's folder and to its own memory.
set -eu
trap '/busybox poweroff -f' EXIT
for module in /modules/*; do
    /busybox insmod "$module"
done
/busybox mount -t 9p -o ro,trans=virtio,msize=512000,cache=loose machine /machine
/busybox mount -t proc proc /machine/proc
/busybox mount -t sysfs sys /machine/sys
/busybox mount -t devtmpfs dev /machine/dev
/busybox mkdir /machine/dev/shm
/busybox ln -s /proc/self/fd /machine/dev/fd
for place in run dev/shm var/lib/nfs; do
    /busybox mount -t tmpfs memory /machine/$place
done
cd /machine/run
/busybox mkdir a b export test tmp ../var/lib/nfs/v4recovery
/busybox touch ../var/lib/nfs/etab ../var/lib/nfs/rmtab
/busybox mount -t 9p -o trans=virtio test test
/busybox mount -t tmpfs memory export
/busybox mount -t nfsd nfsd /machine/proc/fs/nfsd
/busybox ip link set lo up
echo 0 > /machine/proc/sys/fs/leases-enable  # no delegations, with which the server would tell a client of changes

/busybox chroot /machine /bin/sh -eu << 'END'
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
exportfs -i -o rw,fsid=0,no_root_squash,no_subtree_check 127.0.0.1:/run/export
rpc.mountd --no-nfs-version 3
rpc.nfsd --no-nfs-version 3 --grace-time 10 2
echo Y > /proc/fs/nfsd/v4_end_grace  # no client has locks to reclaim
for host in a b; do
    mount -t nfs -o vers=4.1,nosharecache 127.0.0.1:/ /run/$host
done
code=0
sh /run/test/command < /dev/null > /run/test/output 2>&1 || code=$?
echo $code > /run/test/code
END
