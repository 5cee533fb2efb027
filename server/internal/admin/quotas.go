package admin

import (
	"slices"
	"strings"

	"github.com/zue-log/zue/net/api"
	"github.com/zue-log/zue/server/internal/auth"
	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/limit"
)

func (us *Users) setQuotas(c *broker.Caller, in api.QuotaChanges) (api.None, error) {
	changes := make([]auth.UserChange, len(in.Quotas))
	for i, q := range in.Quotas {
		changes[i] = auth.UserChange{Op: auth.SetQuota, Quota: q}
	}
	return api.None{}, us.Change(c, changes...)
}

func (us *Users) listQuotas(c *broker.Caller, _ api.None) (list api.QuotaList, err error) {
	t, err := us.Table(c, api.PermissionDescribeConfigs)
	if err != nil {
		return list, err
	}
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return list, err
	}
	defer leave()
	all := t.Quotas().List()
	if err := c.Meter.Take(len(all) * limit.ShownMemory); err != nil {
		return list, err
	}
	return api.QuotaList{Quotas: us.broker.Storage.WithUsage(all)}, nil
}

// listOwnQuotas returns the quotas that can limit the caller. It leaves out those for a client id of any user, because
// they would reveal the client ids of other teams.
func (us *Users) listOwnQuotas(c *broker.Caller, _ api.None) (list api.QuotaList, err error) {
	t, err := us.userTable()
	if err != nil {
		return list, err
	}
	leave, err := c.Meter.EnterScan()
	if err != nil {
		return list, err
	}
	defer leave()
	hasTopic := prefixesOfTopics(c, t.Quotas().Prefixes())
	own := slices.DeleteFunc(t.Quotas().List(), func(q api.Quota) bool {
		switch {
		case q.Prefix != "":
			return !hasTopic[q.Prefix] && !mayDescribePrefix(c, q.Prefix)
		case q.User == "":
			return q.ClientID != api.DefaultEntity
		}
		return q.User != c.UserName() && q.User != api.DefaultEntity
	})
	if err := c.Meter.Take(len(own) * limit.ShownMemory); err != nil {
		return list, err
	}
	list.Quotas = us.broker.Storage.WithUsage(own)
	for i, q := range list.Quotas {
		if !mayDescribePrefix(c, q.Prefix) { // the usage includes the topics of others
			list.Quotas[i].Used = nil
		}
	}
	return list, nil
}

// mayDescribePrefix reports whether an ACL for a whole prefix lets the caller describe its topics. It asks for a name
// that no topic can have, so that an ACL for a single topic does not count.
func mayDescribePrefix(c *broker.Caller, prefix string) bool {
	return c.Allows(api.PermissionDescribe, prefix+"*")
}

// prefixesOfTopics returns the prefixes under which the caller may describe a topic. quotas is sorted by prefix.
func prefixesOfTopics(c *broker.Caller, quotas []api.Quota) map[string]bool {
	found := map[string]bool{}
	for t := range c.Topics("") {
		// If any topic has a prefix, the first one that does not sort before the prefix has it.
		for ; len(quotas) > 0 && quotas[0].Prefix <= t.Name; quotas = quotas[1:] {
			found[quotas[0].Prefix] = strings.HasPrefix(t.Name, quotas[0].Prefix)
		}
		if len(quotas) == 0 {
			break
		}
	}
	return found
}
