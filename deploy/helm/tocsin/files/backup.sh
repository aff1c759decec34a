set -eu
cd /backups
# Kubernetes can start a Job twice, so each pod has its own file. One that was killed leaves it behind.
find . -maxdepth 1 -name 'unchecked-*' -mtime +0 -delete
trap 'rm -f "unchecked-$POD"' EXIT
tocsin cluster backup --force "unchecked-$POD"
tocsin backup check "unchecked-$POD"
mv "unchecked-$POD" "backup-`date -u +%Y%m%dT%H%M%SZ`.tocsin"
ls -r backup-*.tocsin | tail -n "+$((KEEP + 1))" | xargs rm -f
