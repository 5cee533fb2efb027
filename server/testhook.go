package server

import (
	"time"

	"github.com/zue-log/zue/server/internal/broker"
	"github.com/zue-log/zue/server/internal/testhook"
)

func init() {
	testhook.Inspect = func(member any) (testhook.Layers, any) {
		m := member.(*Member)
		in := m.instance()
		return testhook.Layers{
			Log: in.log, Keys: m.keys, Cluster: in.cluster, Node: in.node, Users: in.users,
			Broker: in.broker, Groups: in.groups, Admin: in.admin, Web: in.web, Conns: in.conns,
		}, &m.opts
	}
	testhook.TuneBroker = func(options any, tune func(*broker.Options)) {
		hooks := &options.(*MemberOptions).test
		earlier := hooks.tune
		hooks.tune = func(b *broker.Options) {
			if earlier != nil {
				earlier(b)
			}
			tune(b)
		}
	}
	testhook.SetClocks = func(options any, now func() (unix, uptime time.Duration)) {
		options.(*MemberOptions).test.now = now
	}
}
