/** The workloads that Holdfast protects and depends on in `npm run kubernetes`. */
import { IMAGES } from './images.ts'
import { type NamespaceClient, waitFor } from './namespace.ts'

export const PASSWORD = 'only-for-tests'
export const S3_KEYS = { accessKeyId: 'test', secretAccessKey: PASSWORD }
export const DATA_DIR = '/var/lib/postgresql/data'
export const DATABASE_VOLUME = { name: 'database', persistentVolumeClaim: { claimName: 'database' } }
/** How long the server's replay takes at least. */
export const REPLAY_SECONDS = 75

interface Workload {
  /** A shell command. */
  script: string
  image?: string
  /** With a port, the workload gets a Service and a readiness probe. */
  port?: number
  container?: object
  volumes?: object[]
}

function describePod({ script, image = IMAGES.servers, port, container, volumes }: Workload, security: object = {}) {
  const main = {
    name: 'main',
    image,
    command: ['tini', '-g', '--', 'bash', '-ec', script],
    securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: ['ALL'] } },
    resources: { requests: { cpu: '100m' } },
    readinessProbe: port && { tcpSocket: { port }, periodSeconds: 2 },
    ...container,
  }
  const securityContext = { runAsNonRoot: true, seccompProfile: { type: 'RuntimeDefault' }, ...security }
  return { securityContext, enableServiceLinks: false, containers: [main], volumes }
}

/** Starts a StatefulSet with the pod `<name>-0`, and returns the address of its Service, if it has one. */
export async function startWorkload(namespace: NamespaceClient, name: string, workload: Workload): Promise<string> {
  const { port } = workload
  const labels = { app: name }
  const spec = {
    serviceName: name,
    selector: { matchLabels: labels },
    template: { metadata: { labels }, spec: describePod(workload) },
  }
  await namespace.apply(JSON.stringify({ apiVersion: 'apps/v1', kind: 'StatefulSet', metadata: { name }, spec }))
  const service = {
    apiVersion: 'v1',
    kind: 'Service',
    metadata: { name },
    spec: { selector: labels, ports: [{ port }] },
  }
  if (port) await namespace.apply(JSON.stringify(service))
  await namespace.kubectl('rollout', 'status', `statefulset/${name}`, '--timeout=3m')
  return port ? `${await namespace.findAddress(name)}:${port}` : ''
}

export type S3Server = Awaited<ReturnType<typeof startS3>>

/** Starts SeaweedFS with the bucket `backups`. */
export async function startS3(namespace: NamespaceClient) {
  // The gateway reads its key at the start, so it is a process of its own.
  const script = `weed server -filer -dir=/tmp -ip=127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB=256 -volume.max=0 &
    echo ${PASSWORD} >/tmp/key
    while true; do
      AWS_ACCESS_KEY_ID=${S3_KEYS.accessKeyId} AWS_SECRET_ACCESS_KEY=$(cat /tmp/key) weed s3 -filer=127.0.0.1:8888 -ip.bind=0.0.0.0 &
      echo $! >/tmp/gateway.pid; wait $! || true
    done`
  const address = await startWorkload(namespace, 's3', { script, port: 8333 })
  await namespace.exec('s3-0', 'sh', '-c', 'echo s3.bucket.create -name backups | weed shell -master=127.0.0.1:9333')
  const restart = `echo "$0" >/tmp/key; old=$(cat /tmp/gateway.pid); kill -KILL $old
    until [ "$(cat /tmp/gateway.pid)" != $old ] && (: </dev/tcp/127.0.0.1/8333) 2>/dev/null; do sleep 0.2; done`
  return {
    endpoint: `http://${address}`,
    /** Makes the server accept only this secret key. */
    setSecretKey: (key: string) => namespace.exec('s3-0', 'bash', '-c', restart, key),
  }
}

/** Returns a pgBackRest configuration for a pod that has the repository at `repository`. */
export const formatPgbackrestConfig = (repository: string): string =>
  `[global]\nrepo1-path=${repository}\nlog-level-file=off\nstart-fast=y\ncompress-type=zst\n[shop]\npg1-path=${DATA_DIR}\n`

/** Returns the mounts of the database's volume. The data directory is a mount point, as in the stock image. */
export const listDatabaseMounts = (repository: string) =>
  Object.entries({ data: DATA_DIR, socket: '/var/run/postgresql', repository }).map(([subPath, mountPath]) => ({
    name: DATABASE_VOLUME.name,
    subPath,
    mountPath,
  }))

/** Starts PostgreSQL with the empty database `shop` and pgBackRest's archiver, and returns the URL of the server. */
export async function startPostgres(namespace: NamespaceClient): Promise<string> {
  const claim = { accessModes: ['ReadWriteOnce'], resources: { requests: { storage: '5Gi' } } }
  await namespace.apply(
    JSON.stringify({ apiVersion: 'v1', kind: 'PersistentVolumeClaim', metadata: { name: 'database' }, spec: claim }),
  )

  // The root of a volume belongs to root, so a job creates the folders. The server's own pod must have no fsGroup.
  const volumes = [DATABASE_VOLUME]
  const folders = {
    script: 'cd /mnt; mkdir -p -m 700 data socket repository',
    container: { volumeMounts: [{ name: DATABASE_VOLUME.name, mountPath: '/mnt' }] },
    volumes,
  }
  const template = { spec: { ...describePod(folders, { fsGroup: 999 }), restartPolicy: 'Never' } }
  await namespace.apply(
    JSON.stringify({ apiVersion: 'batch/v1', kind: 'Job', metadata: { name: 'folders' }, spec: { template } }),
  )
  await namespace.kubectl('wait', 'job/folders', '--for=condition=complete', '--timeout=3m')

  const pgbackrest = 'pgbackrest --config=/tmp/server.conf --stanza=shop'
  const script = `echo '${formatPgbackrestConfig('/mnt')}' >/tmp/server.conf
    export POSTGRES_PASSWORD=${PASSWORD} POSTGRES_DB=shop REPLAY_SECONDS=${REPLAY_SECONDS}
    exec start-postgres -c max_slot_wal_keep_size=1GB -c archive_mode=on -c 'archive_command=${pgbackrest} archive-push %p'`
  const readinessProbe = { exec: { command: ['pg_isready', '--host=127.0.0.1'] }, periodSeconds: 5, timeoutSeconds: 5 }
  const container = { readinessProbe, volumeMounts: listDatabaseMounts('/mnt') }
  const address = await startWorkload(namespace, 'postgres', { script, port: 5432, container, volumes })
  await namespace.exec(
    'postgres-0',
    'sh',
    '-c',
    `echo 'host replication all all scram-sha-256' >>${DATA_DIR}/pg_hba.conf`,
  )
  await namespace.sql('select pg_reload_conf()')
  await namespace.exec('postgres-0', ...pgbackrest.split(' '), 'stanza-create')
  return `postgres://postgres:${PASSWORD}@${address}/`
}

/** Starts a client that inserts consecutive numbers through the Service, and logs each acknowledged commit. */
export async function startWriter(namespace: NamespaceClient, server: string) {
  await namespace.sql('create table commits (id int primary key)')
  const script = `trap exit INT; for ((id = 1; ; id++)); do
    PGCONNECT_TIMEOUT=2 psql -q ${server}shop -c "insert into commits values ($id)" 2>/dev/null && echo $id; sleep 0.5; done`
  await startWorkload(namespace, 'writer', { script })
  const listCommits = async () => (await namespace.kubectl('logs', 'writer-0')).split('\n').filter(Boolean).map(Number)
  return {
    listCommits,
    /** Waits for two more commits, of which the last began after this call. Returns all commits. */
    async awaitCommits(): Promise<number[]> {
      const { length } = await listCommits()
      return waitFor('commits of the client', () => listCommits().then((all) => all.length > length + 1 && all))
    },
  }
}

/** Returns the IDs in `commits` that exist in the database. */
export async function selectStored(namespace: NamespaceClient, commits: number[]): Promise<number[]> {
  const stored = new Set((await namespace.sql('table commits')).split('\n').map(Number))
  return commits.filter((id) => stored.has(id))
}
