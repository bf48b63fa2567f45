/** The mistakes that a round can make. Unless they are DDL, they change only rows with odd IDs. */
import { formatPost, IMPORT_OFFSET, ROWS } from './forum.ts'

/** A kind of mistake. */
export interface Mistake {
  name: string
  /** The table that a user would name. */
  table: string
  /** The search cannot tell its transactions from writes of the application with the same shape. Absent for DDL. */
  shape?: string
  /** Returns the statements for a list of IDs of `table`, or of posts for `votes`. The last one changes `table`. */
  build(ids: string): string
}

const importUsers = (ids: string) =>
  `insert into users select id + ${IMPORT_OFFSET}, 'imported' || id, 'wrong' from users where id in (${ids})`

export const MISTAKES: readonly Mistake[] = [
  {
    name: 'delete users',
    table: 'users',
    shape: 'delete users',
    build: (ids) => `delete from users where id in (${ids})`,
  },
  {
    name: 'delete users like an ORM',
    table: 'users',
    shape: 'delete users',
    build: (ids) => `update posts set editor_id = null where editor_id in (${ids});
      delete from votes where post_id in (select id from posts where user_id in (${ids}));
      delete from posts where user_id in (${ids}); delete from users where id in (${ids})`,
  },
  {
    name: 'delete posts',
    table: 'posts',
    shape: 'delete posts',
    build: (ids) => `delete from posts where id in (${ids})`,
  },
  {
    name: 'update users',
    table: 'users',
    shape: 'update users',
    build: (ids) => `update users set note = 'wrong', email = 'wrong' || id, manager_id = null where id in (${ids})`,
  },
  {
    name: 'move posts',
    table: 'posts',
    shape: 'update users',
    build: (ids) =>
      `update posts set topic_id = (topic_id + 1) % 100 + 1, editor_id = user_id, note = null where id in (${ids})`,
  },
  {
    name: 'change keys',
    table: 'users',
    shape: 'update users',
    build: (ids) => `update users set id = -id where id in (${ids})`,
  },
  { name: 'import users', table: 'users', shape: 'insert users', build: importUsers },
  {
    name: 'import users with posts',
    table: 'users',
    shape: 'update users',
    build: (ids) =>
      `${importUsers(ids)}; insert into posts select ${formatPost('id', 'id')} from users where id - ${IMPORT_OFFSET} in (${ids})`,
  },
  {
    name: 'move jobs',
    table: 'jobs',
    shape: 'change jobs',
    build: (ids) => `update jobs set state = 'done', note = 'wrong' where id in (${ids})`,
  },
  {
    name: 'update and delete jobs',
    table: 'jobs',
    shape: 'change jobs',
    build: (ids) => `update jobs set note = 'doomed' where id in (${ids}); delete from jobs where id in (${ids})`,
  },
  {
    name: 'update products repeatedly',
    table: 'products',
    shape: 'update products',
    build: (ids) =>
      `update products set price = price * 2 + 1, note = 'wrong' where id in (${ids}) or id + 10 in (${ids})`,
  },
  {
    name: 'replace products',
    table: 'products',
    shape: 'delete products',
    build: (ids) => `with gone as (delete from products where id in (${ids}) returning *)
      insert into products select id + ${IMPORT_OFFSET}, sku, 'wrong', 0 from gone`,
  },
  {
    name: 'delete one of equal votes',
    table: 'votes',
    shape: 'delete votes',
    build: (ids) =>
      `delete from votes where ctid in (select distinct on (post_id) ctid from votes where post_id in (${ids}) order by post_id, value desc)`,
  },
  {
    name: 'update votes',
    table: 'votes',
    shape: 'update votes',
    build: (ids) => `update votes set value = -1 where post_id in (${ids})`,
  },
  {
    name: 'import votes again',
    table: 'votes',
    shape: 'insert votes',
    build: (ids) => `insert into votes select distinct on (post_id) * from votes where post_id in (${ids})`,
  },
  {
    name: 'truncate and reload products',
    table: 'products',
    build: () =>
      `truncate products; insert into products select n, 'sku' || n, 'wrong', 0 from generate_series(50, ${ROWS + 20}) n`,
  },
  { name: 'truncate jobs', table: 'jobs', build: () => 'truncate jobs' },
  { name: 'truncate posts', table: 'posts', build: () => 'truncate posts cascade' },
  { name: 'drop products', table: 'products', build: () => 'drop table products' },
  { name: 'drop jobs', table: 'jobs', build: () => 'drop table jobs' },
  {
    name: 'drop and add a column',
    table: 'products',
    build: () => 'alter table products drop note; alter table products add note text',
  },
]
