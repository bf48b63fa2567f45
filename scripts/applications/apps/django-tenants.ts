/** django-tenants, with one schema for each tenant and more than 2,000 tables. */
import type { Application } from '../application.ts'
import { DJANGO, runDjango, writeDjangoProject } from '../django.ts'
import { fromPyPI } from '../install.ts'

const VERSION = '4.0.1'
/** Each tenant has 14 tables. */
const TENANTS = 145

const settings = `
SHARED_APPS = ['django_tenants', 'project']
TENANT_APPS = ['django.contrib.' + name for name in 'contenttypes auth admin sessions sites flatpages redirects'.split()]
INSTALLED_APPS = SHARED_APPS + TENANT_APPS
DATABASE_ROUTERS = ['django_tenants.routers.TenantSyncRouter']
TENANT_MODEL = 'project.Tenant'
TENANT_DOMAIN_MODEL = 'project.Domain'`

const models = `
from django.contrib.auth.models import User
from django_tenants.models import DomainMixin, TenantMixin
class Tenant(TenantMixin): pass
class Domain(DomainMixin): pass`

const CREATE = `
call_command('makemigrations', 'project', skip_checks=True)
call_command('migrate_schemas', shared=True)
for number in range(${TENANTS}):
    tenant = Tenant(schema_name=f'tenant_{number}')
    tenant.save(verbosity=0)
    with tenant:
        User.objects.bulk_create(User(username=f'user_{number}_{index}') for index in range(20))
with connection.cursor() as cursor:
    cursor.execute('select count(*) from pg_stat_user_tables')
    assert cursor.fetchone()[0] >= 2000`

const CHANGE = `
for tenant in Tenant.objects.order_by('id')[:10]:
    with tenant:
        User.objects.create(username=uuid4().hex)`

const CHECK = `
from django.db.migrations.executor import MigrationExecutor
Tenant(schema_name='new_tenant').save(verbosity=0)
assert Tenant.objects.count() == ${TENANTS + 1}
for tenant in Tenant.objects.all():
    with tenant:
        executor = MigrationExecutor(connection)
        assert not executor.migration_plan(executor.loader.graph.leaf_nodes()), tenant.schema_name
        User.objects.create(username=uuid4().hex)`

export const djangoTenants: Application = {
  name: 'django-tenants',
  title: `django-tenants ${VERSION}`,
  install: fromPyPI(`django-tenants==${VERSION}`, ...DJANGO),
  async create(deployment) {
    await writeDjangoProject(deployment, { engine: 'django_tenants.postgresql_backend', settings, models })
    await runDjango(deployment, CREATE)
  },
  change: (deployment) => runDjango(deployment, CHANGE),
  check: {
    description: 'migration status of each tenant; adds a tenant',
    run: (deployment) => runDjango(deployment, CHECK),
  },
}
