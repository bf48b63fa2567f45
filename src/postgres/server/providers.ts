/**
 * Lists what the providers of managed PostgreSQL reserve for themselves, and recognises a provider by its roles.
 *
 * The names may be incomplete, and not all were checked against the linked documentation. No real provider was tested:
 * see docs/managed.md.
 */
import { type Client, queryColumn } from '../connection/client.ts'

/** A provider of managed PostgreSQL. All names are unquoted. */
export interface Provider {
  /** The name for messages. */
  name: string
  /** The role that has the rights of the customer's administrator, in place of the superuser attribute. */
  adminRole: string
  /** The provider's own superuser, which customers cannot use. */
  superuser: string
  /** Databases that hold only the provider's data. Most of them refuse a customer's login. */
  databases: readonly string[]
  /** Roles that the provider creates and maintains. The customer's administrator is not among them. */
  roles: readonly string[]
  /**
   * Schemas whose definitions the provider maintains. They can hold the customer's rows, such as the accounts in
   * Supabase's `auth`.
   */
  schemas: readonly string[]
  /** Extensions that the provider develops, and that the usual package repositories of PostgreSQL lack. */
  extensions: readonly string[]
  /** True if a server without sessions is suspended, and costs less then. */
  suspendsWhenIdle?: true
}

const names = (list: string): string[] => list.trim().split(/\s+/)

/** The known providers. */
export const PROVIDERS: readonly Provider[] = [
  // https://docs.aws.amazon.com/AmazonRDS/latest/UserGuide/Appendix.PostgreSQL.CommonDBATasks.Roles.rds_superuser.html
  // https://docs.aws.amazon.com/AmazonRDS/latest/UserGuide/PostgreSQL.Concepts.General.FeatureSupport.Extensions.html
  {
    name: 'Amazon RDS or Aurora',
    adminRole: 'rds_superuser',
    superuser: 'rdsadmin',
    databases: ['rdsadmin'],
    roles:
      names(`rds_ad rds_extension rds_iam rds_password rds_replication rds_reserved rds_superuser rdsadmin rdsproxyadmin rdsrepladmin
      rdstopmgr rdswriteforwarduser`),
    schemas: names('apg_plan_mgmt aws_commons aws_lambda aws_s3 rds_tools'),
    extensions: names(
      'apg_plan_mgmt aurora_stat_utils aws_commons aws_lambda aws_ml aws_s3 pg_transport rds_activity_stream rds_tools',
    ),
  },
  // https://cloud.google.com/sql/docs/postgres/users
  {
    name: 'Google Cloud SQL',
    adminRole: 'cloudsqlsuperuser',
    superuser: 'cloudsqladmin',
    databases: ['cloudsqladmin'],
    roles:
      names(`cloudsqladmin cloudsqlagent cloudsqlconnpooladmin cloudsqliamgroup cloudsqliamgroupserviceaccount cloudsqliamgroupuser
      cloudsqliamserviceaccount cloudsqliamuser cloudsqlimportexport cloudsqlinactiveuser cloudsqllogical cloudsqlobservability
      cloudsqlreplica cloudsqlsuperuser`),
    schemas: names('google_ml google_vacuum_mgmt'),
    extensions: names('google_ml_integration google_vacuum_mgmt'),
  },
  // https://learn.microsoft.com/en-us/azure/postgresql/flexible-server/concepts-servers
  {
    name: 'Azure Database for PostgreSQL',
    adminRole: 'azure_pg_admin',
    superuser: 'azuresu',
    databases: names('azure_maintenance azure_sys'),
    roles: names('azure_pg_admin azuresu replication'),
    schemas: names('azure_ai azure_cognitive azure_ml azure_openai azure_storage'),
    extensions: names('azure azure_ai azure_storage pg_diskann pgaadauth'),
  },
  // https://supabase.com/docs/guides/database/postgres/roles, and the names that `supabase db dump` of the Supabase CLI
  // excludes.
  {
    name: 'Supabase',
    adminRole: 'postgres',
    superuser: 'supabase_admin',
    databases: ['_supabase'],
    roles:
      names(`anon authenticated authenticator dashboard_user pgbouncer pgsodium_keyholder pgsodium_keyiduser pgsodium_keymaker
      pgtle_admin service_role supabase_admin supabase_auth_admin supabase_etl_admin supabase_functions_admin supabase_read_only_user
      supabase_realtime_admin supabase_replication_admin supabase_storage_admin`),
    schemas:
      names(`_analytics _realtime _supavisor auth extensions graphql graphql_public net pgbouncer pgsodium pgsodium_masks realtime
      storage supabase_functions vault`),
    extensions: names('index_advisor pg_graphql pg_jsonschema pg_net pgjwt pgsodium supabase_vault wrappers'),
  },
  // https://neon.com/docs/manage/roles and https://neon.com/docs/changelog/2023-11-27
  {
    name: 'Neon',
    adminRole: 'neon_superuser',
    superuser: 'cloud_admin',
    databases: [],
    roles: names('cloud_admin neon_service neon_superuser'),
    schemas: names('neon neon_migration'),
    extensions: names('neon neon_utils pg_session_jwt'),
    suspendsWhenIdle: true,
  },
]

/** Returns the provider of a server that has the given roles, or undefined if the server is not at a known provider. */
export const findProvider = (roles: readonly string[]): Provider | undefined =>
  PROVIDERS.find(({ adminRole, superuser }) => roles.includes(adminRole) && roles.includes(superuser))

/**
 * Recognises the provider of a server. Any role can run the query.
 *
 * @param on - An open session, or a connection string.
 * @returns Undefined if the server is not at a known provider.
 */
export async function detectProvider(on: Client | string): Promise<Provider | undefined> {
  return findProvider(await queryColumn(on, 'select rolname::text from pg_roles'))
}
