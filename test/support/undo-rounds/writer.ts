/**
 * The application of a round. Each write names its row by key. It is repeated on the second server only if it has taken
 * effect on the first, and there is one writer, so both servers get the writes in the same order.
 */
import { setTimeout as delay } from 'node:timers/promises'
import type { Random } from '../../../scripts/rounds/random.ts'
import type { Client } from '../../../src/postgres/connection/client.ts'
import { formatPost, IMPORT_OFFSET, POSTS, ROWS } from './forum.ts'

/** Limits the rate of the writer, which shares the machine with the repair. */
const WRITE_INTERVAL_MS = 40
/** A write may meet a lock, a moved row, a missing parent, a taken value, or a dropped table or column. */
const EXPECTED_ERRORS = ['55P03', '57014', '40P01', '40001', '23503', '23505', '42P01', '42703']

interface Values {
  /** IDs among the first rows. */
  row: number
  post: number
  /** An unused ID, which is odd if `row` is. */
  fresh: number
}

/** A kind of write. */
export interface Write {
  /** As in `Mistake`. */
  shape: string
  /** `adds` needs no existing row. `takes` uses a key or a unique value if it is free, or a row of an import. */
  effect: 'adds' | 'changes' | 'takes'
  build(values: Values): string
  /** Returns the statement that frees the taken value on the second server, where no mistake has done that. */
  release?(values: Values): string
}

const edit = (table: string, shape: string, key: keyof Values = 'row'): Write => ({
  shape,
  effect: 'changes',
  build: (values) => `update ${table} set note = 'edit ${values.fresh}' where id in (${values[key]}, -${values[key]})`,
})

const WRITES: readonly Write[] = [
  {
    shape: 'insert users',
    effect: 'adds',
    build: ({ fresh }) => `insert into users values (${fresh}, 'user${fresh}', 'new')`,
  },
  { shape: 'change jobs', effect: 'adds', build: ({ fresh }) => `insert into jobs values (${fresh}, 'open', 'new')` },
  {
    shape: 'insert products',
    effect: 'adds',
    build: ({ fresh }) => `insert into products (id, sku, note, price) values (${fresh}, 'sku${fresh}', 'new', 1)`,
  },
  {
    shape: 'update users',
    effect: 'adds',
    build: ({ row, fresh }) =>
      `insert into posts select ${formatPost(String(fresh), 'id')} from users where abs(id) = ${row}`,
  },
  {
    shape: 'insert votes',
    effect: 'adds',
    build: ({ post, fresh }) => `insert into votes values (${post}, ${fresh}), (${post}, ${fresh})`,
  },
  edit('users', 'update users'),
  edit('posts', 'update posts', 'post'),
  edit('jobs', 'change jobs'),
  edit('products', 'update products'),
  { shape: 'change jobs', effect: 'changes', build: ({ row }) => `update jobs set state = 'held' where id = ${row}` },
  { shape: 'delete users', effect: 'changes', build: ({ row }) => `delete from users where abs(id) = ${row}` },
  { shape: 'delete posts', effect: 'changes', build: ({ post }) => `delete from posts where id = ${post}` },
  { shape: 'change jobs', effect: 'changes', build: ({ row }) => `delete from jobs where id = ${row}` },
  // A row that has taken a key stays, because afterwards nothing would show that it has replaced the lost row.
  {
    shape: 'delete products',
    effect: 'changes',
    build: ({ row }) => `delete from products where id = ${row} and price >= 0`,
  },
  {
    shape: 'insert products',
    effect: 'takes',
    build: ({ row, fresh }) => `insert into products (id, sku, note, price) values (${row}, 'sku${fresh}', 'new', -1)`,
    release: ({ row }) => `delete from products where id = ${row}`,
  },
  {
    shape: 'insert users',
    effect: 'takes',
    build: ({ row, fresh }) => `insert into users values (${fresh}, 'user${row}', 'new')`,
    release: ({ row }) => `update users set email = null where email = 'user${row}'`,
  },
  {
    shape: 'update users',
    effect: 'takes',
    build: ({ row, fresh }) => `update users set note = 'edit ${fresh}' where id = ${IMPORT_OFFSET + row}`,
  },
  // The second server lacks this foreign key, because it lacks the imported users.
  {
    shape: 'insert reviews',
    effect: 'takes',
    build: ({ row, fresh }) => `insert into reviews values (${fresh}, ${IMPORT_OFFSET + row})`,
  },
]

/** Limits the writes in one phase of a round. */
export interface WriteScope {
  allows(write: Write): boolean
  /** Returns an ID from 1 to `count`. */
  pickId(count: number): number
}

/** Starts to write. The search path of both sessions must have the schema of the round. */
export function startWriter(first: Client, second: Client, random: Random, initialScope: WriteScope) {
  let scope = initialScope
  let attempts = 0
  let isStopped = false

  async function writeOnce(): Promise<void> {
    const writes = WRITES.filter(scope.allows)
    const write = writes[random(writes.length)] as Write
    const row = scope.pickId(ROWS)
    const values = { row, post: scope.pickId(POSTS), fresh: (10 + attempts) * ROWS + row }
    const sql = write.build(values)
    const isCommitted = random(8) > 0
    try {
      await first.query('begin')
      if (random(4) === 0) await first.query(`savepoint a; delete from users where id = ${row}; rollback to a`)
      const { rowCount } = await first.query(sql)
      await first.query(isCommitted ? 'commit' : 'rollback')
      if (!isCommitted || !rowCount) return
    } catch (error) {
      if (!EXPECTED_ERRORS.includes((error as { code: string }).code)) throw error
      return void (await first.query('rollback'))
    }
    if (write.release) await second.query(`set local forum.actor = ''; ${write.release(values)}`)
    await second.query(sql)
  }

  let onAttempt = () => {}
  const running = (async () => {
    // This is shorter than deadlock_timeout, so a deadlock ends the write, and not the mistake or the repair.
    await first.query(`set lock_timeout = '100ms'`)
    for (; !isStopped; await delay(WRITE_INTERVAL_MS)) {
      await writeOnce()
      attempts += 1
      onAttempt()
    }
  })()
  running.catch(() => {})

  return {
    /** Waits for some attempts to write, which may have no effect. */
    async awaitAttempts(count: number): Promise<void> {
      for (const end = attempts + count; attempts < end; )
        await Promise.race([running, new Promise<void>((resolve) => (onAttempt = resolve))])
    },
    /** Resolves once no write of the previous scope is open. */
    setScope(next: WriteScope): Promise<void> {
      scope = next
      return this.awaitAttempts(1)
    },
    stop(): Promise<void> {
      isStopped = true
      return running
    },
  }
}
export type Writer = ReturnType<typeof startWriter>
