/**
 * The tables of one round, and their comparison between two servers.
 *
 * A row keeps the absolute value of its ID, because a mistake changes a key only by negating it. Rows with odd IDs and
 * rows with even IDs share pages, but never refer to each other.
 */
import type { Cluster } from '../../../scripts/toolbox/postgres.ts'
import type { SampleRows } from '../../../src/contract/table-preview.ts'
import { CONFLICTS } from '../../../src/restore/changes/decide-changes.ts'

/** The first rows of `users`, `jobs` and `products` have the IDs from 1 to this number. */
export const ROWS = 400
export const POSTS = 3 * ROWS
/** An import adds this to the IDs. */
export const IMPORT_OFFSET = 100_000_000
const TOPICS = 100

/**
 * Returns the SQL values of a post. Its ID determines its topic and its points.
 *
 * The counters add up points instead of rows. Otherwise one new post would make up for one lost post, and a repair
 * takes a value that equals the old one for repaired.
 */
export const formatPost = (id: string, user: string, editor = 'null') =>
  `${id}, ${user}, ${editor}, (${id} - 1) % ${TOPICS} + 1, abs(hashint4(${id}) % 1000000) + 1, 'post'`

/** Returns the statements that create and fill the tables in the first schema of the search path. */
export const buildForumSql = () => `
  create table topics (id int primary key, score int8 not null default 0);
  create table users (id int primary key, email text unique, note text,
    manager_id int references users on delete set null on update cascade, score int8 not null default 0);
  create table posts (id int primary key, user_id int not null references users on delete cascade on update cascade,
    editor_id int references users on delete set null on update cascade, topic_id int not null references topics, points int, note text);
  create table votes (post_id int references posts on delete cascade, value int);
  create table reviews (id int primary key, user_id int constraint reviewed references users on delete cascade);
  create table jobs (id int, state text, note text, primary key (id, state)) partition by list (state);
  create table open_jobs partition of jobs for values in ('open');
  create table other_jobs partition of jobs default;
  create table products (id int primary key, sku text unique, note text, price numeric);
  create table audit (actor text, operation text, user_id int);
  create index on posts (user_id); create index on votes (post_id);

  create function count_points() returns trigger language plpgsql set search_path from current as $$ begin
    update users set score = score - old.points where id = old.user_id;
    update topics set score = score - old.points where id = old.topic_id;
    update users set score = score + new.points where id = new.user_id;
    update topics set score = score + new.points where id = new.topic_id;
    return null; end $$;
  create trigger count_points after insert or delete or update of topic_id on posts for each row execute function count_points();
  create function write_audit() returns trigger language plpgsql set search_path from current as $$ begin
    insert into audit values (current_setting('forum.actor', true), tg_op, abs(coalesce(new.id, old.id)));
    return null; end $$;
  create trigger write_audit after insert or delete or update of email on users for each row execute function write_audit();

  insert into topics select generate_series(1, ${TOPICS});
  insert into users select n, 'user' || n, 'user', case when n % 3 = 0 and n > 20 then n - 2 * (n % 7 + 1) end from generate_series(1, ${ROWS}) n;
  insert into posts select ${formatPost('n', `(n - 1) % ${ROWS} + 1`, `(n + 2 * (n % 37) + 1) % ${ROWS} + 1`)} from generate_series(1, ${POSTS}) n;
  insert into votes select id, n / 2 from posts, generate_series(1, id % 4) n;
  insert into jobs select n, 'open', 'job' from generate_series(1, ${ROWS}) n;
  insert into products select n, 'sku' || n, case when n % 50 = 1 then (select string_agg(md5(n || '/' || i), '') from generate_series(1, 200) i)
    when n % 7 > 0 then e'a "b",\\t{c}\\\\ ' || n end, n * 1.10 from generate_series(1, ${ROWS}) n`

type Row = Record<string, string | number | null>

/** The rows of one identity, which differ between the servers. */
export interface Difference {
  table: string
  /** The absolute value of the ID or, without a key, all values. */
  identity: string
  repaired: Row[]
  expected: Row[]
}

/** Reads all tables of a schema, with the absolute values of references. The referenced row shows a changed key. */
async function readTables(server: Cluster, schema: string): Promise<Map<string, Row[]>> {
  const query = (sql: string) => server.query(sql, 'orders')
  const tables = await query(
    `select relname from pg_class where relnamespace = '${schema}'::regnamespace and relkind in ('r', 'p') and not relispartition`,
  )
  const normalize = ([name, value]: [string, Row[string]]) => [
    name,
    name.endsWith('_id') && value ? Math.abs(Number(value)) : value,
  ]
  const entries = await Array.fromAsync(tables, async ({ relname }): Promise<[string, Row[]]> => {
    const rows = await query(`select to_jsonb(t) as row from ${schema}.${relname} t`)
    return [String(relname), rows.map(({ row }) => Object.fromEntries(Object.entries(row as Row).map(normalize)))]
  })
  return new Map(entries)
}

function identify(table: string, row: Row): string {
  if (table === 'votes') return `${row['post_id']}, ${row['value']}`
  return 'id' in row ? String(Math.abs(Number(row['id']))) : JSON.stringify(row)
}

/** The part of the output of Holdfast that may explain a difference. The tables have their qualified names. */
export interface Explanations {
  conflicts: readonly SampleRows[]
  leftOut: readonly string[]
}

/**
 * Compares all tables of a schema. Ignores the audit rows that the repair itself has caused.
 *
 * @returns The differences by their explanation. `counter` is the counter of a post that has a conflict: the counter
 *   gets its old value, although the post does not.
 */
export async function compareServers(
  servers: Record<'repaired' | 'expected', Cluster>,
  schema: string,
  { conflicts, leftOut }: Explanations,
) {
  const [repaired, expected] = [await readTables(servers.repaired, schema), await readTables(servers.expected, schema)]
  const differences = [...new Set([...repaired.keys(), ...expected.keys()])].flatMap((table) => {
    const [own, other] = [repaired, expected].map((tables) =>
      Map.groupBy(tables.get(table)?.filter((row) => table !== 'audit' || row['actor']) ?? [], (row) =>
        identify(table, row),
      ),
    )
    return [...new Set([...(own?.keys() ?? []), ...(other?.keys() ?? [])])]
      .map(
        (identity): Difference => ({
          table,
          identity,
          repaired: own?.get(identity) ?? [],
          expected: other?.get(identity) ?? [],
        }),
      )
      .filter((rows) => JSON.stringify(rows.repaired) !== JSON.stringify(rows.expected))
  })

  // An edit of a row that existed before the mistake explains only the listed column.
  const listed = conflicts.flatMap(({ table, rows }) =>
    rows.map(([key = '', reason, column, before, , live]) => ({
      table: table.slice(schema.length + 1),
      identity: table.endsWith('.votes') ? key : String(Math.abs(Number.parseInt(key, 10))),
      column: reason === CONFLICTS.edited && before !== '(no row)' ? column : undefined,
      values: column === '(all)' ? live?.split(', ') : undefined,
    })),
  )
  const counters = listed.flatMap(({ table, identity, values = [] }) => {
    if (table !== 'posts') return []

    // The application may have deleted the post after the repair.
    const live = repaired.get('posts')?.find((row) => identify(table, row) === identity)
    const [user, topic] = [ROWS, TOPICS].map((count) => ((Number(identity) - 1) % count) + 1)
    return [
      `users ${user}`,
      `users ${live?.['user_id'] ?? values[1]}`,
      `topics ${topic}`,
      `topics ${live?.['topic_id'] ?? values[3]}`,
    ]
  })

  return Object.groupBy(differences, ({ table, identity, repaired: [own], expected: [other] }) => {
    // Even a table that is left out must keep the rows of the application.
    if (leftOut.includes(`${schema}.${table}`) && (own ?? other)?.['actor'] !== 'application') return 'leftOut'
    const lines = listed.filter((line) => line.table === table && line.identity === identity)
    if (lines.some(({ column }) => column === undefined)) return 'conflict'
    if (!own || !other || !('id' in own)) return 'unexplained'
    const columns = Object.keys({ ...own, ...other }).filter(
      (name) => own[name] !== other[name] && !lines.some(({ column }) => column === name),
    )
    if (columns.length === 0 && lines.length > 0) return 'conflict'
    return columns.join() === 'score' && counters.includes(`${table} ${identity}`) ? 'counter' : 'unexplained'
  })
}
