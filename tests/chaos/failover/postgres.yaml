apiVersion: apps/v1
kind: StatefulSet
metadata: {name: postgres}
spec:
  selector: {matchLabels: {app: postgres}}
  template:
    metadata:
      labels: {app: postgres}
      annotations: {caravel.io/fencing: lease}
    spec:
      securityContext: {fsGroup: 70, fsGroupChangePolicy: OnRootMismatch}
      containers:
      - name: postgres
        image: postgres:debian
        # The test's clients reach each node directly, also one that the cluster has given up.
        ports: [{containerPort: 5432, hostPort: 5432}]
        env: [{name: PGDATA, value: /data/postgres}]
        volumeMounts: [{name: data, mountPath: /data}]
        # Every instance is process 1, so PostgreSQL's own lock file does not stop a second one.
        command:
        - sh
        - -ec
        - |
          if [ ! -d $PGDATA ]; then
            initdb --auth=trust --data-checksums --wal-segsize=1 --no-sync /tmp/new
            echo 'host all all all trust' >> /tmp/new/pg_hba.conf
            # The templates are two thirds of the files, which are slow to create on GlusterFS.
            printf '%s\n' 'UPDATE pg_database SET datistemplate = false' 'DROP DATABASE template0' 'DROP DATABASE template1' |
              postgres --single -F -D /tmp/new postgres
            cp -rT /tmp/new /data/new
            mv -T /data/new $PGDATA
          fi
          exec postgres -h 0.0.0.0 -k /tmp -c jit=off -c shared_buffers=16MB -c recovery_init_sync_method=syncfs
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      storageClassName: replicated
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: 1Gi}}
