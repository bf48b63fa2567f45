/** Builds the images for the tests in containers. Their base images are stand-ins, so no registry is needed. */
import { cp, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { findProgram } from '../toolbox/find.ts'
import { ensureNodeStandIn, type Podman } from '../toolbox/podman.ts'

export const ROOT = join(import.meta.dirname, '../..')
export const IMAGES = {
  holdfast: 'localhost/holdfast:test',
  servers: 'localhost/holdfast-servers:test',
  pause: 'localhost/holdfast-pause:test',
}

/** Builds `IMAGES`, with only Debian's PostgreSQL. Podman's storage keeps their layers for the next build. */
export async function buildImages(podman: Podman, dir: string): Promise<void> {
  const serversFile = join(import.meta.dirname, 'servers.Dockerfile')
  const listBases = async (file: string) => (await readFile(file, 'utf8')).match(/docker\.io\/\S+/g) ?? []
  const [node = '', debian = '', temporal = ''] = await listBases(join(ROOT, 'Dockerfile'))
  const [, seaweed = ''] = await listBases(serversFile)

  await ensureNodeStandIn(podman, node)
  await podman.run('tag', node, debian)
  const ensureProgramImage = async (image: string, folder: string, program: string) => {
    const fill = (root: string) => cp(findProgram(program), join(root, folder, program), { dereference: true })
    await podman.ensureImage(`localhost/${program}-program`, fill)
    await podman.run('tag', `localhost/${program}-program`, image)
  }
  await ensureProgramImage(temporal, 'usr/local/bin', 'temporal')
  await ensureProgramImage(seaweed, 'usr/bin', 'weed')

  const build = (tag: string, ...args: string[]) =>
    podman.run('build', '--pull-never', '--network=host', '--tag', tag, ...args)
  const pauseFile = join(dir, 'pause.Dockerfile')
  await writeFile(pauseFile, `FROM ${IMAGES.servers}\nCMD ["sleep", "infinity"]\n`)
  await build(IMAGES.servers, '--file', serversFile, import.meta.dirname)
  await build(IMAGES.pause, '--file', pauseFile, import.meta.dirname)
  await build(IMAGES.holdfast, '--build-arg', 'POSTGRES_VERSIONS=17', ROOT)
  await podman.run('image', 'prune', '--force', '--external', '--filter', 'until=24h')
}
