/** The types of the plan for a load into a live server, which plan-load.ts makes. */
import type { Warning } from '../../core/warnings.ts'
import type { TocEntry } from '../backup/dump-toc.ts'
import type { LoginRights } from '../privileges/login-rights.ts'
import type { RoleMapping } from '../sql/role-mapping.ts'
import type { DatabaseProperties, DatabaseSetting } from '../server/server-settings.ts'
import type { DatabaseTarget, TargetJob } from '../restore/restore-target.ts'

/** The objects that a load creates and leaves out, and the related messages for the operator. */
export interface LoadPlan {
  /**
   * The table of contents, whose SQL must not be run: its checksum may be unchecked. Empty for an imported SQL script.
   */
  entries: readonly TocEntry[]
  /** False if the server is known to be the source's own, or a physical copy of it. */
  isOtherServer: boolean
  mapping: RoleMapping
  /** The roles of the source that the database refers to. */
  usedRoles: ReadonlySet<string>
  /** The roles of the source that the restore creates. */
  newRoles: string[]
  /** The owner, privileges and settings of the restored database. */
  properties: DatabaseProperties
  /** The settings in `properties` that the login may not set. `risks` has a sentence for each. */
  rejectedSettings: DatabaseSetting[]
  /** The entries that are not loaded. */
  leftOut: Set<TocEntry>
  /** The entries that the server may refuse without failing the restore. */
  optional: Set<TocEntry>
  /**
   * The warning for each entry that usually needs a superuser, in case the server refuses it, and the entries that the
   * warning names.
   */
  refusals: Map<TocEntry, { warning: string; affected: TocEntry[] }>
  /** Statements that run before the privileges of the dump are granted. */
  firstGrants: string[]
  ignoresTablespaces: boolean
  /** The warnings about what the restored database will lack, or will have in another form. */
  warnings: Warning[]
  /** Sentences about the objects that the server may refuse. The result of the restore lists the actual refusals. */
  risks: string[]
  /** Sentences about intended differences from the source. */
  notes: string[]
}

/** A recovery point, and the server and login that are to restore it. */
export interface PlanRequest {
  job: TargetJob
  target: DatabaseTarget
  rights: LoginRights
  /** The properties of the source's database. */
  properties: DatabaseProperties
}

/** A reason why the restore cannot succeed, and its remedy. */
export interface Obstacle {
  problem: string
  next: string
}
