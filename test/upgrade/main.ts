/** `npm run upgrade -- OLD_ARCHIVE`: tests the upgrade from the archive of an earlier release to this checkout. */
import { existsSync } from 'node:fs'
import { resolve } from 'node:path'
import { installHoldfast } from '../../scripts/package/install.ts'
import { ensureToolbox } from '../../scripts/toolbox/ensure.ts'
import { messageOf } from '../../src/core/errors.ts'
import { testUpgrade } from './upgrade.ts'

const say = (line: string) => void process.stdout.write(`${line}\n`)
const [archive, ...others] = process.argv.slice(2)
// npm runs scripts in the root of the project.
const oldArchive = archive && resolve(process.env['INIT_CWD'] ?? '', archive)

try {
  if (!oldArchive || others.length > 0) throw new Error('usage: npm run upgrade -- holdfast-VERSION-linux-x64.tar.gz')
  if (!existsSync(oldArchive))
    throw new Error(`${oldArchive} does not exist. Download a release, or build one with: npm run release`)
  await ensureToolbox({ progress: say })
  await testUpgrade({ oldArchive, installNew: (dir) => installHoldfast(dir), say })
} catch (error) {
  process.stderr.write(`${messageOf(error)}\n`)
  process.exitCode = 1
}
