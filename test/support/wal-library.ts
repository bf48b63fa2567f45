/** Builds a PostgreSQL library that registers a WAL resource manager. No packaged extension of the toolbox does that. */
import { chmod, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../src/util/process/run.ts'

/** Declares the two structures itself, so that it needs no server headers. They are the same in versions 15 to 17. */
const renderSource = (major: number) => `
struct magic { int len, version, funcmaxargs, indexmaxkeys, namedatalen, float8byval; char abi_extra[32]; };
struct rmgr { const char *name; void *callbacks[7]; };
extern void RegisterCustomRmgr(unsigned char id, struct rmgr *rmgr);
static const struct magic magic = { sizeof magic, ${major}00, 100, 32, 64, 1, "PostgreSQL" };
static struct rmgr rmgr = { "sample_records" };
const struct magic *Pg_magic_func(void) { return &magic; }
void _PG_init(void) { RegisterCustomRmgr(128, &rmgr); }
`

/** Compiles `sample_wal.so` into `dir`, and returns its path. Its resource manager is named `sample_records`. */
export async function buildWalLibrary(dir: string, major: number): Promise<string> {
  const [source, library] = [join(dir, 'sample_wal.c'), join(dir, 'sample_wal.so')]
  await writeFile(source, renderSource(major))
  await run({ program: 'cc', args: ['-shared', '-fPIC', '-o', library, source] })
  await chmod(library, 0o755)
  return library
}
