/** The list of external programs that the project runs, and the origin of each. */
import { existsSync, readFileSync } from 'node:fs'
import { BACKUP_PACKAGES } from '../../src/util/programs/required-programs.ts'
import {
  BENCH_PINNED,
  ENGINES_PINNED,
  OPTIONAL_PINNED,
  QUICKSTART_PINNED,
  type ToolboxOrigins,
} from './pinned-programs.ts'

/** The PostgreSQL major version of each Debian release. */
const POSTGRES_BY_RELEASE: Readonly<Record<string, number>> = { bookworm: 15, trixie: 17, forky: 18 }
const RELEASE = existsSync('/etc/os-release')
  ? /^VERSION_CODENAME=(\w+)/m.exec(readFileSync('/etc/os-release', 'utf8'))?.[1]
  : undefined
export const POSTGRES_MAJOR = POSTGRES_BY_RELEASE[RELEASE ?? ''] ?? 15

/**
 * The bin directory of the system's PostgreSQL. It is used instead of Debian's wrappers on PATH, which may select
 * another version.
 */
export const POSTGRES_BIN = `/usr/lib/postgresql/${POSTGRES_MAJOR}/bin`
export const POSTGRES_PACKAGE = `postgresql-${POSTGRES_MAJOR}`

/**
 * Maps Debian packages to the programs used from them, for the quickstart's PostgreSQL servers, backups and DNS server.
 */
const QUICKSTART_DEBIAN = {
  [POSTGRES_PACKAGE]: [
    'initdb',
    'postgres',
    'pg_ctl',
    'psql',
    'pg_dump',
    'pg_dumpall',
    'pg_restore',
    'pg_basebackup',
    'pg_rewind',
    'pg_controldata',
    'pg_checksums',
    'pg_waldump',
    'pg_amcheck',
    'pg_verifybackup',
    'pg_resetwal',
    'pg_isready',
    'pg_receivewal',
    'pg_recvlogical',
    'pgbench',
  ],
  pgbackrest: ['pgbackrest'],
  ...BACKUP_PACKAGES,
  bind9: ['named', 'tsig-keygen', 'named-checkconf'],
  'bind9-dnsutils': ['nsupdate', 'dig'],
  'util-linux': ['setpriv', 'flock', 'unshare', 'nsenter', 'runuser'],
  bubblewrap: ['bwrap'],
  openssl: ['openssl'],
} as const

/**
 * Maps Debian packages to the programs used from them, for tests of other source types, SSH repositories, the web page
 * and metrics.
 */
const ENGINES_DEBIAN = {
  [`${POSTGRES_PACKAGE}-cron`]: ['pg_cron.so'],
  [`${POSTGRES_PACKAGE}-repack`]: ['pg_repack.so'],
  // Lets a role without superuser rights create chosen extensions, as some providers do.
  [`${POSTGRES_PACKAGE}-pgextwlist`]: ['pgextwlist.so'],
  'redis-server': ['redis-server'],
  'redis-tools': ['redis-cli', 'redis-check-rdb', 'redis-check-aof'],
  'rocksdb-tools': ['ldb', 'sst_dump', 'db_bench'],
  sqlite3: ['sqlite3'],
  gnupg: ['gpg', 'gpgconf', 'gpg-agent'],
  git: ['git'],
  'openssh-client': ['ssh', 'ssh-keygen'],
  'openssh-server': ['sshd'],
  // An SSH account can have a shell that quotes differently.
  tcsh: ['tcsh'],
  fish: ['fish'],
  // The page is tested in a real browser.
  chromium: ['chromium'],
  // Installed as a system package, because Alertmanager loads a template from the package's fixed path.
  prometheus: ['prometheus', 'promtool'],
  'prometheus-alertmanager': ['prometheus-alertmanager'],
  // The service is tested under a real systemd, in a container.
  'systemd-container': ['systemd-nspawn'],
  mmdebstrap: ['mmdebstrap'],
} as const

/** Maps Debian packages to the programs that build and run the container image. */
const CONTAINER_DEBIAN = {
  podman: ['podman'],
  runc: ['runc'],
  netavark: ['netavark'],
  'aardvark-dns': ['aardvark-dns'],
  iptables: ['iptables'],
  iproute2: ['ip'],
  nftables: ['nft'],
  curl: ['curl'],
} as const

/**
 * Programs from a stable Debian release, whose versions do not change. Maps each name to the release, the package and
 * the path in the package.
 */
const ENGINES_RELEASES = {
  // The resolver library of Debian 12's PgBouncer can only query port 53, and the toolbox's DNS server uses an
  // unprivileged port.
  pgbouncer: ['trixie', 'pgbouncer', 'usr/sbin/pgbouncer'],
} as const

/** Used in place of a Debian release name for packages from conda-forge. */
export const CONDA = 'conda-forge'

/**
 * Optional programs from other Debian releases: other versions of PostgreSQL, pgBackRest, age and RocksDB, the
 * Valkey server, and rclone.
 */
const OPTIONAL_RELEASES = {
  'postgres-14': [CONDA, 'postgresql=14', 'bin/postgres'],
  // The newest minor release from the security updates, which the system may not have yet.
  'postgres-15-security': ['bookworm-security', 'postgresql-15', 'usr/lib/postgresql/15/bin/postgres'],
  'postgres-17': ['trixie', 'postgresql-17', 'usr/lib/postgresql/17/bin/postgres'],
  'postgres-18': ['forky', 'postgresql-18', 'usr/lib/postgresql/18/bin/postgres'],
  'pgbackrest-newest': ['forky', 'pgbackrest', 'usr/bin/pgbackrest'],
  // This version of age supports post-quantum keys.
  'age-1.3': ['forky', 'age', 'usr/bin/age'],
  // RocksDB 9. Unlike version 7.8, it omits the WAL from checkpoints that are taken through a secondary instance.
  'ldb-9': ['trixie', 'rocksdb-tools', 'usr/bin/ldb'],
  'valkey-8': ['trixie', 'valkey-server', 'usr/bin/valkey-server'],
  'valkey-server': ['forky', 'valkey-server', 'usr/bin/valkey-server'],
  'valkey-cli': ['forky', 'valkey-server', 'usr/bin/valkey-cli'],
  'valkey-check-rdb': ['forky', 'valkey-server', 'usr/bin/valkey-check-rdb'],
  // Debian's rclone is too old for `serve s3`.
  'rclone-s3': [CONDA, 'rclone=1.73', 'bin/rclone'],
} as const

/**
 * The suffixes of the Debian packages, such as `postgresql-17-age`, whose extensions are tested on PostgreSQL 17 and 18.
 */
const EXTENSION_PACKAGES = [
  'age',
  'cron',
  'hll',
  'partman',
  'pg-hint-plan',
  'pgaudit',
  'pglogical',
  'pgq3',
  'pgvector',
  'pointcloud',
  'postgis-3',
  'postgis-3-scripts',
  'rum',
  'timescaledb',
  'unit',
]

/**
 * PostgreSQL servers with extensions. `postgres-17` and `postgres-18` have none, and stand for a worker that lacks an
 * extension.
 */
const EXTENSION_SERVERS = [withExtensions(17, 'trixie', ['periods']), withExtensions(18, 'forky', ['pg-ivm'])]

/** Ceph's S3 gateway, with the monitor and the storage daemon that it needs. */
const CEPH_GATEWAYS = Object.entries({ 'ceph-18': 'trixie', 'ceph-20': 'forky' }).map(([name, release]) => ({
  name,
  from: {
    release,
    package: 'radosgw',
    path: 'usr/bin/radosgw',
    extras: ['ceph-mon', 'ceph-osd', 'ceph-base', 'ceph-common'],
  },
  install: `npm run toolbox -- ${name}`,
}))

/** PostgreSQL versions that only the compatibility test (`npm run matrix`) needs. */
const MATRIX_RELEASES = {
  'postgres-16': [CONDA, 'postgresql=16', 'bin/postgres'],
  'postgres-19': ['experimental', 'postgresql-19', 'usr/lib/postgresql/19/bin/postgres'],
} as const

/** The PyPI wheel that contains the FalkorDB server. */
export const FALKORDB_WHEEL = 'falkordblite==0.10.0'

export interface ReleasePackage {
  release: string
  package: string
  /** Path of the executable inside the package, like `usr/bin/age`. */
  path: string
  /** More packages to unpack into the same directory. */
  extras?: readonly string[]
}

export interface ToolboxProgram {
  name: string
  /** The program's origin: a Debian package, a pinned download, a PyPI wheel, or another Debian release. */
  from: { debian: string } | { pinned: ToolboxOrigins } | { wheel: string } | ReleasePackage
  /** The command that installs the program, for error messages. */
  install: string
}

/** The programs that the quickstart and the benchmarks need. */
export const QUICKSTART_PROGRAMS: readonly ToolboxProgram[] = [
  ...debianPrograms(QUICKSTART_DEBIAN),
  ...pinnedPrograms(QUICKSTART_PINNED),
]

const FALKORDB: readonly ToolboxProgram[] = ['falkordb-redis-server', 'falkordb-check-rdb'].map((name) => ({
  name,
  from: { wheel: FALKORDB_WHEEL },
  install: `npm run toolbox -- ${name}`,
}))

/**
 * The programs for testing sources other than PostgreSQL (Redis, RocksDB, NATS and so on), SSH repositories, the web
 * page and metrics.
 */
export const ENGINES: readonly ToolboxProgram[] = [
  ...debianPrograms(ENGINES_DEBIAN),
  ...pinnedPrograms(ENGINES_PINNED),
  ...releasePrograms(ENGINES_RELEASES),
  ...FALKORDB,
]

const SLOW_SUITE_PACKAGES = [
  `${POSTGRES_PACKAGE}-cron`,
  `${POSTGRES_PACKAGE}-repack`,
  'gnupg',
  'tcsh',
  'fish',
  'prometheus',
  'prometheus-alertmanager',
  'systemd-container',
  'mmdebstrap',
]

/** The programs that `npm test` needs, apart from a Vault server. */
export const FAST_SUITE: readonly ToolboxProgram[] = [...QUICKSTART_PROGRAMS, ...ENGINES].filter(
  ({ from }) => !('debian' in from && SLOW_SUITE_PACKAGES.includes(from.debian)),
)

/**
 * Optional programs: additional S3 servers, Vault, Valkey and other versions. Their tests are skipped if they cannot be
 * installed.
 */
export const OPTIONAL: readonly ToolboxProgram[] = [
  ...debianPrograms(CONTAINER_DEBIAN),
  ...pinnedPrograms(OPTIONAL_PINNED),
  ...releasePrograms(OPTIONAL_RELEASES),
  ...EXTENSION_SERVERS,
  ...CEPH_GATEWAYS,
]

/** The load balancer of a Patroni cluster. */
const HAPROXY = debianPrograms({ haproxy: ['haproxy'] })

/** The programs that `npm run disasters` needs. */
export const DISASTER_PROGRAMS: readonly ToolboxProgram[] = [
  ...QUICKSTART_PROGRAMS,
  ...OPTIONAL.filter(({ name }) => ['ip', 'nft', 'curl', 'etcd'].includes(name)),
  ...HAPROXY,
]

const PATCHELF = debianPrograms({ patchelf: ['patchelf'] })
const selectPrograms = (...names: string[]) =>
  [...QUICKSTART_PROGRAMS, ...ENGINES, ...OPTIONAL].filter(({ name }) => names.includes(name))

/** The programs that `npm run kubernetes` always needs, and the programs that it needs for a cluster of its own. */
export const KUBERNETES_CLIENTS = selectPrograms('kubectl', 'helm', 'age-keygen')
export const KUBERNETES_NODE_PROGRAMS = [
  ...selectPrograms('etcd', 'temporal', 'weed', 'mmdebstrap', 'openssl'),
  ...debianPrograms(CONTAINER_DEBIAN),
  ...PATCHELF,
]

/** The programs that a benchmark installs when it is selected. No test needs them. */
export const BENCH_PROGRAMS: readonly ToolboxProgram[] = pinnedPrograms(BENCH_PINNED)

/** Every external program that `npm run toolbox` can install. */
export const PROGRAMS: readonly ToolboxProgram[] = [
  ...QUICKSTART_PROGRAMS,
  ...ENGINES,
  ...OPTIONAL,
  ...BENCH_PROGRAMS,
  ...HAPROXY,
  ...PATCHELF,
  ...releasePrograms(MATRIX_RELEASES),
]

function debianPrograms(packages: Readonly<Record<string, readonly string[]>>): ToolboxProgram[] {
  return Object.entries(packages).flatMap(([pkg, names]) =>
    names.map((name) => ({ name, from: { debian: pkg }, install: `apt-get install --no-install-recommends ${pkg}` })),
  )
}

function pinnedPrograms(programs: Readonly<Record<string, ToolboxOrigins>>): ToolboxProgram[] {
  return Object.entries(programs).map(([name, from]) => ({
    name,
    from: { pinned: from },
    install: `npm run toolbox -- ${name}`,
  }))
}

function releasePrograms(
  programs: Readonly<Record<string, readonly [release: string, pkg: string, path: string]>>,
): ToolboxProgram[] {
  return Object.entries(programs).map(([name, [release, pkg, path]]) => ({
    name,
    from: { release, package: pkg, path },
    install: `npm run toolbox -- ${name}`,
  }))
}

function withExtensions(major: number, release: string, more: readonly string[]): ToolboxProgram {
  const name = `postgres-${major}-extensions`
  const extras = ['proj-data', ...[...EXTENSION_PACKAGES, ...more].map((suffix) => `postgresql-${major}-${suffix}`)]
  const from = { release, package: `postgresql-${major}`, path: `usr/lib/postgresql/${major}/bin/postgres`, extras }
  return { name, from, install: `npm run toolbox -- ${name}` }
}
