/** Creates a directory tree with every kind of entry, and describes a tree as text for comparison. */
import { execFileSync } from 'node:child_process'
import { chmod, link, mkdir, symlink, utimes, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { getIdentity } from '../../../src/drivers/files/archive.ts'
import { SELECT_ALL, walkTree } from '../../../src/drivers/files/selection.ts'
import { run } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'

/** The interpreter itself: `python3` may be a wrapper script that costs more than the interpreter. */
const PYTHON = execFileSync('python3', ['-c', 'import sys; print(sys.executable)'], { encoding: 'utf8' }).trim()

/** Builds a path as raw bytes, so that it can contain invalid UTF-8 such as `\xff`. */
const odd = (root: string, name: string) => Buffer.concat([Buffer.from(`${root}/`), Buffer.from(name, 'latin1')])

/** Creates files of many types, with unusual names and modes. */
export async function fillTree(root: string): Promise<void> {
  for (const folder of [
    'infra',
    'empty',
    'logs',
    'schemas/v1',
    'sub folder',
    `deep/${'d'.repeat(200)}/${'e'.repeat(200)}`,
  ])
    await mkdir(join(root, folder), { recursive: true })
  const put = (name: string, text: string | Buffer) => writeFile(join(root, name), text)
  await put('infra/docker-compose.yml', 'services: { app: { image: app } }\n')
  await put('infra/docker-compose.prod.yml', 'services: { app: { image: app:1 } }\n')
  await put('env.example', 'LEVEL=info\n')
  await put('schemas/v1/order.json', '{"type":"object"}\n')
  await put('logs/app.log', 'started\n'.repeat(1000))
  await put('zero', '')
  await put('binary', Buffer.from(Array.from({ length: 70_000 }, (_, at) => (at * 31 + (at >> 8)) % 256)))
  await put('sub folder/with space', 'x')
  await put('new\nline', 'y')
  await put('back\\nslash', 'z')
  await put('-dash', 'q')
  await put('*', 'star')
  await put('ümläut', 'u')
  await put(`${'l'.repeat(240)}`, 'long')
  await put(`deep/${'d'.repeat(200)}/${'e'.repeat(200)}/f`, 'deep')
  await writeFile(odd(root, 'n\xff\xfe'), 'not UTF-8')
  await link(join(root, 'infra/docker-compose.yml'), join(root, 'shared.yml'))
  await symlink('infra/docker-compose.yml', join(root, 'current.yml'))
  await symlink('/nowhere/at all', join(root, 'dangling'))
  await symlink(Buffer.from('\xff', 'latin1'), join(root, 'odd link'))
  await chmod(join(root, 'binary'), 0o4750)
  await chmod(join(root, 'empty'), 0o2770)
  await utimes(join(root, 'env.example'), 1, 1_000_000_000.5)
  execFileSync('truncate', ['--size=20M', join(root, 'sparse')])
  await writeFile(join(root, 'sparse'), 'in the middle', { flag: 'r+' })
  execFileSync('dd', ['if=/dev/zero', `of=${join(root, 'holes')}`, 'bs=1', 'count=1', 'seek=5000000'], {
    stdio: 'ignore',
  })
  execFileSync('mkfifo', [join(root, 'fifo')])
  setAttribute(join(root, 'env.example'), 'user.origin', 'line\nbreak\0end')
}

/** Waits until the last change to the tree is old enough for a backup to trust the timestamps. */
export async function waitUntilSettled(root: string): Promise<void> {
  const isSettled = async () => {
    for await (const walked of walkTree(root, SELECT_ALL)) if (getIdentity(walked, false) === undefined) return false
    return true
  }
  await until(isSettled, { timeoutMs: 30_000, label: `the timestamps in ${root} to settle` })
}

/** Uses Python, because Node has no API for extended attributes. */
export function setAttribute(file: string, name: string, value: string): void {
  execFileSync(
    PYTHON,
    ['-S', '-c', 'import os, sys; os.setxattr(sys.argv[1], sys.argv[2], sys.stdin.buffer.read())', file, name],
    {
      input: value,
    },
  )
}

export function removeAttribute(file: string, name: string): void {
  execFileSync(PYTHON, ['-S', '-c', 'import os, sys; os.removexattr(sys.argv[1], sys.argv[2])', file, name])
}

const DESCRIBE = `
import hashlib, os, stat, sys
root = os.fsencode(sys.argv[1])
for folder, folders, files in os.walk(root):
    folders.sort()
    for name in sorted(files + folders) + ([b'.'] if folder == root else []):
        path = os.path.join(folder, name)
        s = os.lstat(path)
        content = os.readlink(path) if stat.S_ISLNK(s.st_mode) else b''
        if stat.S_ISREG(s.st_mode): content = hashlib.sha256(open(path, 'rb').read()).hexdigest().encode()
        attributes = [(n, os.getxattr(path, n, follow_symlinks=False)) for n in sorted(os.listxattr(path, follow_symlinks=False))]
        print(os.path.relpath(path, root), oct(s.st_mode), s.st_uid, s.st_gid, s.st_size if stat.S_ISREG(s.st_mode) else 0, s.st_mtime_ns, s.st_nlink if stat.S_ISREG(s.st_mode) else 0, content, attributes)
`

/**
 * Describes all contents and metadata that a restore must preserve. Uses Python, to be independent of the code under
 * test.
 */
export async function describeTree(root: string): Promise<string> {
  return (await run({ program: PYTHON, args: ['-S', '-c', DESCRIBE, root] })).stdout
}
