package importer

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// parseACL reads "allow|deny <principal> <operation> <topic> <host>".
func parseACL(t *testing.T, text string) acl {
	words := strings.Fields(text)
	effect, err := kmsg.ParseACLPermissionType(words[0])
	require.NoError(t, err)
	operation, err := kmsg.ParseACLOperation(words[2])
	require.NoError(t, err)
	return acl{
		PermissionType: effect, Principal: words[1], Operation: operation, ResourceName: words[3], Host: words[4],
		ResourceType: kmsg.ACLResourceTypeTopic, ResourcePatternType: kmsg.ACLResourcePatternTypeLiteral,
	}
}

// In each case, the source has a wide allow ACL, and then one other ACL.
func TestCopiedACLsAllowNoMoreThanTheSource(t *testing.T) {
	wide := parseACL(t, "allow User:* read * *")
	for _, c := range []struct {
		other           string
		matchesNetworks bool
		created         string // in this order
	}{
		{"deny User:ann read orders *", true, "other wide"},
		{"deny User:* all orders 10.0.0.1", true, "other wide"},
		{"deny User:ann read orders ::1", true, "other wide"},
		{"deny User:ann read orders 10.0.0.0/8", false, "other wide"},
		{"deny User:ann read orders example.com", true, "wide"},
		{"deny User:ann create_tokens orders *", true, "wide"},
		{"deny Group:interns read orders *", true, ""},
		{"deny User:ann read invalid *", true, ""},
		{"allow User:ann write invalid *", true, "wide"},
		{"allow Role:staff write orders *", true, "wide"},
		{"allow User:ann write orders 10.0.100.1", true, "wide other"},
		{"allow User:ann write orders 2001:db8:0:0:0:0:a00:1", true, "wide other"},
		{"allow User:ann write orders 2001:db8::1", true, "wide"},
		{"allow User:ann write orders ::ffff:10.0.0.1", true, "wide"},
		{"allow User:ann write orders 10.0.0.0/8", true, "wide other"},
		{"allow User:ann write orders 10.0.0.0/8", false, "wide"},
	} {
		other := parseACL(t, c.other)
		names := map[string]string{wide.String(): "wide", other.String(): "other"}
		var created []string
		p := planACLs([]acl{wide, other}, c.matchesNetworks)
		copied, err := p.apply(func(a acl) error {
			if a.ResourceName == "invalid" {
				return kerr.InvalidRequest
			}
			created = append(created, names[a.String()])
			return nil
		})
		require.NoError(t, err)
		require.Equal(t, c.created, strings.Join(created, " "), c.other)
		require.Len(t, created, copied)
		require.Len(t, p.skipped, 2-copied, c.other)
	}
}

func TestCopiedACLsSpareOtherTeams(t *testing.T) {
	own := parseACL(t, "allow User:shop read orders *")
	allGroups := parseACL(t, "allow User:shop read * *")
	allGroups.ResourceType = kmsg.ACLResourceTypeGroup
	cluster := parseACL(t, "allow User:shop alter kafka-cluster *")
	cluster.ResourceType = kmsg.ACLResourceTypeCluster
	for _, c := range []struct {
		other  acl
		copied int
	}{
		{parseACL(t, "allow User:* all * *"), 1},
		{parseACL(t, "allow User:shop read theirs *"), 1},
		{allGroups, 1},
		{cluster, 1},
		{parseACL(t, "deny User:shop write * *"), 2},
		{parseACL(t, "deny User:* read * 10.0.0.1"), 0},
	} {
		copied := func(foreign []string, inZue ...acl) int {
			p := planACLs([]acl{own, c.other}, true)
			p.protect(foreign, inZue)
			return len(p.allows) + len(p.denies)
		}
		require.Equal(t, c.copied, copied([]string{"theirs"}), c.other.String())
		require.Equal(t, 2, copied([]string{"theirs"}, c.other), "an administrator has created it already")
		require.Equal(t, 2, copied(nil))
	}
}
