/**
 * Builds the Dockerfile with Podman, and starts docker-compose.yml with Docker Compose. The base images are stand-ins,
 * and the image has only Debian's PostgreSQL, so that the test needs neither a registry nor PostgreSQL's own packages.
 * The GitHub workflow builds the real image.
 */
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { findProgram, lookUpProgram } from '../../scripts/toolbox/find.ts'
import { openPodman, type Podman } from '../../scripts/toolbox/podman.ts'
import { listRequiredTools } from '../../src/monitoring/doctor/tools.ts'
import { loadConfig } from '../../src/config/load.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { buildImages, IMAGES, ROOT } from '../../scripts/kubernetes/images.ts'

const IMAGE = IMAGES.holdfast
const WAIT = { timeout: 240_000, interval: 1_000 }

describe.skipIf(process.getuid?.() !== 0 || !['podman', 'mmdebstrap', 'docker-compose'].every(lookUpProgram))(
  'the image',
  () => {
    let dir: string
    let podman: Podman

    beforeAll(async () => {
      dir = await mkdtemp(join(tmpdir(), 'image-'))
      podman = await openPodman(dir)
      // Podman's storage is in the cache directory, and keeps the containers of a killed test run.
      await podman.run('rm', '--force', '--ignore', 'holdfast-backup-1', 'holdfast-db-1')
      await buildImages(podman, dir)
    }, 1_800_000)
    afterAll(() => rm(dir, { recursive: true, force: true }))

    it('runs without root, and has the programs that the example configurations need', async () => {
      const examples = ['meridian', 'mind-v5', 'mnx-event-store', 'resonant-genesis']
      const configs = await Promise.all(
        examples.map((name) => loadConfig(join(ROOT, 'examples', name, 'holdfast.yaml'))),
      )
      const tools = await Promise.all(configs.map((config) => listRequiredTools(config, '/usr/lib/postgresql/17/bin')))
      // FalkorDB's programs come from its own image, and a container has no systemd.
      const programs = tools.flat().flatMap(({ program }) => (/falkordb|systemctl/.test(program) ? [] : program))
      expect(programs).toEqual(expect.arrayContaining(['pgbackrest', 'nats-server', 'kubectl']))
      const script = 'id -u; for program; do command -v "$program" >/dev/null || echo "$program is missing"; done'
      const { stdout } = await podman.run(
        'run',
        '--rm',
        '--network=none',
        '--entrypoint=sh',
        IMAGE,
        '-c',
        script,
        'sh',
        ...programs,
      )
      expect(stdout).toBe('999\n')
    })

    it('has pgvector and PostGIS', async () => {
      const files = ['postgis', 'vector'].map((name) => `/usr/share/postgresql/17/extension/${name}.control`)
      expect((await podman.run('run', '--rm', '--network=none', '--entrypoint=ls', IMAGE, ...files)).stdout).toBe(
        `${files.join('\n')}\n`,
      )
    })

    it('docker compose up ends with the page, the schedules and a verified backup, and keeps them', {
      timeout: 900_000,
    }, async () => {
      const engine = await podman.serve()
      const override = join(dir, 'override.json')
      await writeFile(
        override,
        JSON.stringify({
          services: {
            backup: { image: IMAGE, environment: { HOLDFAST_FREQUENT: 'true' } },
            db: { image: IMAGES.servers },
          },
        }),
      )
      const files = ['--file', join(ROOT, 'docker-compose.yml'), '--file', override]
      const env = { DOCKER_HOST: engine.dockerHost, DOCKER_API_VERSION: '1.41', DOCKER_CONFIG: dir }
      const compose = async (...args: string[]) =>
        (await run({ program: findProgram('docker-compose'), args: [...files, ...args], env })).stdout
      onTestFinished(async () => void (await compose('down', '--volumes').finally(engine.stop)))
      const onHost = async (...args: string[]) =>
        (await run({ program: 'nsenter', args: ['--target', `${engine.pid}`, '--net', ...args] })).stdout
      // Not through the API, where each call would leave a process behind for five minutes.
      const holdfast = async (...args: string[]) =>
        JSON.parse((await podman.run('exec', 'holdfast-backup-1', 'holdfast', '--json', ...args)).stdout)

      const up = async () => {
        let isDone = false
        const started = compose('up', '--no-build', '--wait').finally(() => {
          isDone = true
        })
        // Without systemd, Podman does not run health checks by itself.
        const runHealthChecks = async () => {
          for (const name of ['db', 'backup'])
            await podman.run('healthcheck', 'run', `holdfast-${name}-1`).catch(() => {})
          return isDone
        }
        await Promise.all([
          started,
          until(runHealthChecks, { timeoutMs: 240_000, everyMs: 2_000, label: 'the services' }),
        ]).catch(async (cause: unknown) => {
          throw new Error(await compose('logs'), { cause })
        })
      }
      await up()
      await expect.poll(() => compose('logs', 'backup'), WAIT).toContain('shop: the first backup is verified')
      expect(await compose('logs', 'backup')).toContain('is backed up every 15 minutes')
      expect(await compose('logs', 'backup')).not.toContain('sign-in/link')
      // Temporal and restored data use the same sandbox.
      expect(await compose('logs', 'backup')).toContain('only for this user and root')
      const { url: link } = await holdfast('sign-in')
      expect(link).toContain('https://localhost:8600/sign-in/link')
      expect(await onHost('curl', '--fail', '--silent', '--insecure', link)).toContain('Sign in')
      expect(await holdfast('apply', '--dry-run')).toMatchObject({
        create: [],
        unchanged: expect.arrayContaining([expect.stringContaining('/shop/')]),
      })
      expect((await compose('ps', '--format', '{{.Ports}}')).trim()).toBe('127.0.0.1:8600->8600/tcp')

      await compose('down')
      await up()
      expect(await holdfast('verify', 'shop')).toMatchObject({ ok: true, depth: 'full' })
    })
  },
)
