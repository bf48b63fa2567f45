import { describe, expect, it } from 'vitest'
import { summarizeScript } from '../../../../src/postgres/dump/parse-sql-script.ts'

/** Yields the text in chunks of `size` bytes, regardless of line boundaries. */
async function* pieces(text: string, size: number): AsyncGenerator<Buffer> {
  const bytes = Buffer.from(text)
  for (let at = 0; at < bytes.length; at += size) yield bytes.subarray(at, at + size)
}
const read = (lines: string[], size = 7) => summarizeScript(pieces(`${lines.join('\n')}\n`, size))

describe('the summary of a pg_dump script', () => {
  it.each([1, 3, 64, 100_000])('is the same for chunks of %i bytes', async (size) => {
    const lines = [
      '--',
      '-- PostgreSQL database dump',
      '--',
      'CREATE TABLE public.ö (x int);',
      '-- PostgreSQL database dump complete',
    ]
    expect(await read(lines, size)).toMatchObject({
      begins: true,
      complete: true,
      tables: 1,
      bytes: Buffer.byteLength(`${lines.join('\n')}\n`),
    })
  })

  it('lists the roles in ownership, privilege and policy statements, and ignores COPY data', async () => {
    const found = await read([
      'ALTER TABLE public.orders OWNER TO clerk;',
      'ALTER SCHEMA sales OWNER TO "Odd ""Role""";',
      'GRANT SELECT ON TABLE public.orders TO reader WITH GRANT OPTION;',
      'GRANT ALL ON SCHEMA public TO PUBLIC;',
      'GRANT pg_read_all_data TO pg_monitor;',
      'REVOKE ALL ON TABLE public.orders FROM former;',
      'ALTER DEFAULT PRIVILEGES FOR ROLE maker IN SCHEMA public GRANT SELECT ON TABLES TO taker;',
      'CREATE POLICY own ON public.orders FOR SELECT TO first, second USING (true);',
      'COPY public.orders (note) FROM stdin;',
      'a note',
      'ALTER TABLE x OWNER TO intruder;',
      '\\.',
      'ALTER TABLE public.lines OWNER TO last;',
    ])
    expect(found.roles).toEqual([
      'Odd "Role"',
      'clerk',
      'first',
      'former',
      'last',
      'maker',
      'reader',
      'second',
      'taker',
    ])
  })

  it('reports psql commands that connect or run a program, but not restrict and unrestrict', async () => {
    expect((await read(['\\restrict abc', 'SELECT 1;', '\\unrestrict abc'])).command).toBeUndefined()
    expect((await read(['\\connect shop'])).command).toBe('\\connect shop')
    expect((await read(['\\! rm -rf /'])).command).toBe('\\! rm -rf /')
    expect((await read(['COPY public.x FROM stdin;', '\\N', '\\.'])).command).toBeUndefined()
  })

  it('includes the statements after a row of 64 MiB', async () => {
    async function* long(): AsyncGenerator<Buffer> {
      yield Buffer.from('COPY public.x FROM stdin;\n')
      for (let piece = 0; piece < 64; piece++) yield Buffer.alloc(1024 * 1024, 'a')
      yield Buffer.from('\n\\.\nCREATE SCHEMA after;\nCREATE TABLE after.x (y int);\n')
    }
    expect(await summarizeScript(long())).toMatchObject({ dataStatements: 1, tables: 1, missingSchemas: [] })
  })

  it('lists the schemas that tables need but the script does not create', async () => {
    expect(
      (await read(['CREATE TABLE sales.orders (x int);', 'CREATE TABLE public.y (x int);'])).missingSchemas,
    ).toEqual(['sales'])
    expect(
      (await read(['CREATE SCHEMA sales;', 'CREATE UNLOGGED TABLE sales.orders (x int);'])).missingSchemas,
    ).toEqual([])
  })
})
