package admin

import (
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
