package importer

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// parseACL reads "<user> <operation> <topic>". A topic that ends in "..." is a prefix.
func parseACL(t *testing.T, permission kmsg.ACLPermissionType, text string) acl {
	words := strings.Fields(text)
	operation, err := kmsg.ParseACLOperation(words[1])
	require.NoError(t, err)
	a := acl{
		Principal:      "User:" + words[0],
		Host:           "*",
		Operation:      operation,
		PermissionType: permission,
		ResourceType:   kmsg.ACLResourceTypeTopic,
	}
	a.ResourceName, a.ResourcePatternType = words[2], kmsg.ACLResourcePatternTypeLiteral
	if prefix, found := strings.CutSuffix(words[2], "..."); found {
		a.ResourceName, a.ResourcePatternType = prefix, kmsg.ACLResourcePatternTypePrefixed
	}
	return a
}

func TestDenialsHoldBackACLs(t *testing.T) {
	for _, c := range []struct {
		allow, deny string
		copied      bool
	}{
		{"ann read orders", "ann read orders", false},
		{"ann read orders", "* all *", false},
		{"* read orders", "bob read ord...", false},
		{"ann all ord...", "ann write orders", false},
		{"ann read ord...", "ann read orders-...", false},
		{"ann read *", "ann describe orders", false},
		{"ann read orders", "bob read orders", true},
		{"ann read orders", "ann write orders", true},
		{"ann read orders", "ann read orders-...", true},
		{"ann read ord...", "ann read or", true},
	} {
		allow, deny := parseACL(t, kmsg.ACLPermissionTypeAllow, c.allow), parseACL(t, kmsg.ACLPermissionTypeDeny, c.deny)
		require.Equal(t, c.copied, allow.obstacle([]acl{allow, deny}) == "", "%+v", c)
		require.NotEmpty(t, deny.obstacle(nil))
	}
}
