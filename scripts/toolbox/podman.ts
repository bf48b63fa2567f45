/** Builds and runs containers with Podman, without a registry. Needs root. Images are stored in the cache directory. */
import { existsSync, realpathSync } from 'node:fs'
import { cp, mkdir, rm, symlink, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { cacheDir, type Command } from '../../src/util/process/command.ts'
import { run, type RunResult } from '../../src/util/process/run.ts'
import { findDebianMirror } from './debian-release.ts'
import { findProgram } from './find.ts'
import { type Server, startServer } from './server.ts'

const CA_FILE = '/etc/ssl/certs/ca-certificates.crt'

export interface Podman {
  run(...args: string[]): Promise<RunResult>
  /** Imports a directory as an image, unless the image exists. `fill` creates the directory's contents. */
  ensureImage(name: string, fill: (root: string) => Promise<unknown>, env?: string[]): Promise<void>
  /**
   * Serves the Docker API in a new network namespace, so that published ports and firewall rules do not reach the host.
   */
  serve(): Promise<Server & { dockerHost: string }>
}

/** Configures Podman to keep its settings and its runtime state in `dir`. */
export async function openPodman(dir: string): Promise<Podman> {
  const env = { CONTAINERS_CONF: join(dir, 'containers.conf'), CONTAINERS_STORAGE_CONF: join(dir, 'storage.conf') }
  const storage = join(cacheDir(), 'containers')
  // These settings work without systemd, and without the privilege to raise resource limits.
  const settings = `
    [containers]
    default_ulimits = ["nofile=20000:20000", "nproc=4096:4096"]
    log_driver = "k8s-file"
    [engine]
    runtime = "runc"
    cgroup_manager = "cgroupfs"
    events_logger = "file"
    static_dir = "${dir}/static"
    tmp_dir = "${dir}/tmp"
    volume_path = "${dir}/volumes"
    [network]
    network_backend = "netavark"
    network_config_dir = "${dir}/networks"`
  await writeFile(env.CONTAINERS_CONF, settings)
  await writeFile(
    env.CONTAINERS_STORAGE_CONF,
    `[storage]\ndriver = "overlay"\ngraphroot = "${storage}"\nrunroot = "${dir}/run"\n`,
  )
  const command = (...args: string[]): Command => ({ program: findProgram('podman'), args, env })
  return {
    run: (...args) => run(command(...args)),
    async ensureImage(name, fill, variables = []) {
      if ((await run(command('image', 'exists', name), { accept: [0, 1] })).exitCode === 0) return
      const root = join(dir, 'import')
      await mkdir(root)
      await fill(root)
      await run({ program: 'tar', args: ['-cf', `${root}.tar`, '-C', root, '.'] })
      await run(command('import', ...variables.map((variable) => `--change=ENV ${variable}`), `${root}.tar`, name))
      for (const path of [root, `${root}.tar`]) await rm(path, { recursive: true })
    },
    async serve() {
      const socket = join(dir, 'podman.sock')
      const script = 'ip link set lo up && exec "$0" system service --time 0 "$1"'
      const server = await startServer({
        what: 'Podman',
        command: {
          program: 'unshare',
          args: ['--net', 'sh', '-c', script, findProgram('podman'), `unix://${socket}`],
          env,
        },
        logFile: join(dir, 'podman.log'),
        isReady: async () => existsSync(socket),
        cleanUp: async () => {},
      })
      return { ...server, dockerHost: `unix://${socket}` }
    },
  }
}

/**
 * Creates a stand-in for an official `node:…-trixie-slim` image: a minimal Debian with this machine's Node, npm and
 * trusted certificates.
 */
export async function ensureNodeStandIn(podman: Podman, name: string): Promise<void> {
  const registry = (await run({ program: 'npm', args: ['config', 'get', 'registry'] })).stdout.trim()
  const env = [
    'PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin',
    'NODE_EXTRA_CA_CERTS=/host-ca.crt',
    `npm_config_registry=${registry}`,
  ]
  const fill = async (root: string) => {
    const args = [
      '--variant=minbase',
      '--aptopt=Acquire::Check-Valid-Until "false"',
      'trixie',
      root,
      await findDebianMirror(undefined),
    ]
    // A mount namespace keeps the mounts of an interrupted build away from the host.
    await run({ program: 'unshare', args: ['--mount', 'mmdebstrap', ...args] })
    await writeFile(join(root, 'usr/sbin/policy-rc.d'), '#!/bin/sh\nexit 101\n', { mode: 0o755 })
    await cp(process.env['NODE_EXTRA_CA_CERTS'] ?? CA_FILE, join(root, 'host-ca.crt'), { dereference: true })
    await cp(process.execPath, join(root, 'usr/local/bin/node'))
    const npm = dirname(dirname(realpathSync(findProgram('npm'))))
    await cp(npm, join(root, 'usr/local/lib/node_modules/npm'), { recursive: true, dereference: true })
    await symlink('../lib/node_modules/npm/bin/npm-cli.js', join(root, 'usr/local/bin/npm'))
  }
  await podman.ensureImage(name, fill, env)
}
