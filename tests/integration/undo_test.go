package integration

import (
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"
)

// client runs commands with the server's address in the environment.
func (p *patient) client(code int, script string) string {
	p.t.Helper()
	return p.run(code, "set -e; export ZUE_NODES="+p.address()+"\n"+script)
}

func TestPurgeOfANameInUseAgain(t *testing.T) {
	t.Parallel()
	p := newPatient(t, "")
	p.boot()
	p.client(0, `for record in first second live; do
	zue-client topic create orders
	echo $record | zue-client produce orders
	[ $record = live ] || zue-client topic delete orders --yes
done`)
	ids := regexp.MustCompile(`(?m)^orders +(\d+)`).FindAllStringSubmatch(p.client(0, "zue-client topic list --deleted"), -1)
	require.Len(t, ids, 2)
	require.Contains(t, p.client(1, "zue-client topic delete orders --purge --yes"), "both a topic and a deleted one")
	require.Contains(t, p.client(1, "zue-client topic undelete orders"), "choose one with --id")

	require.Equal(t, "purged topic orders\n", p.client(0, "zue-client topic delete orders --purge --yes --id "+ids[0][1]))
	require.Contains(t, p.client(0, "zue-client topic undelete orders"), "as orders-undeleted")
	require.Equal(t, "first\nlive\n", p.client(0, "zue-client consume orders-undeleted; zue-client consume orders"))

	p.client(0, "zue-client topic delete orders --yes")
	require.Contains(t, p.client(0, "echo 'topics: [{name: orders}]' | zue-client config apply - --dry-run"), "undelete")
	p.client(0, `printf 'orders\norders-undeleted\n' | zue-client topic delete --stdin --purge --yes`)
	require.Equal(t, "default\n", p.client(0, "zue-client topic list --names; zue-client topic list --deleted --names"))
	require.Contains(t, p.client(1, "zue-client topic undelete orders"), "topic list --deleted")
}

func TestRestoreSuspendsRetentionAndEndsTheWait(t *testing.T) {
	t.Parallel()
	p := newFilledPatient(t, "")
	p.client(0, `zue-client config set retention-age=7d default-partitions=2
zue-client topic create old; zue-client topic delete old --yes
zue-client backup backup.tar`)
	p.stop()
	report := p.run(0, "rm -r data; zue-server restore backup.tar data")
	require.Contains(t, report, "makes 1 recent deletion final, such as that of old")
	require.Contains(t, report, "retention is suspended")
	p.boot()
	p.serves("first", "second", "third")
	p.client(1, "zue-client topic undelete old")
	list := p.client(0, "zue-client config list")
	require.Regexp(t, `retention-age +\S+ +suspended`, list)
	require.Regexp(t, `default-partitions +2 +stored`, list)

	// An export neither confirms the setting nor removes it.
	p.client(0, "zue-client config export >all.yaml; zue-client config apply all.yaml --prune --dry-run --fail-on-drift")
	require.Regexp(t, `retention-age +7d +stored`, p.client(0, "zue-client config set retention-age=7d; zue-client config list"))
}

func TestDoctorAfterRestoreOfTieredTopics(t *testing.T) {
	t.Parallel()
	p := newPatient(t, withBucket)
	p.boot()
	p.client(0, "zue-client topic create cold remote.storage.enable=true local.retention.ms=1h; zue-client backup backup.tar")
	p.stop()
	p.run(0, "rm -r data; zue-server restore backup.tar data")
	p.flags = ""
	require.Contains(t, p.ask("flags missing", false).Next, "--former-bucket")
}
