package offline

import (
	"github.com/zue-log/zue/net/wire"
	"github.com/zue-log/zue/replication/rebuild"
	"github.com/zue-log/zue/server/internal/audit"
)

// auditRebuild ends the audit log of the cluster that is built from src with a record of the rebuild, which explains
// why later records of the old cluster are missing. It also records the later changes of users that a restore keeps.
func (r *rebuilder) auditRebuild(src *rebuild.Source, event string) {
	if !authenticationRequired(src) {
		return
	}
	details := map[string]any{"accept_loss": append([]string{}, r.acceptLoss...)}
	records := []audit.Record{{Event: event, Details: details}}
	users := r.result.Users
	if users != nil {
		details["users"] = users.Kept
	}
	if users != nil && users.Kept == newestUsers {
		for _, change := range users.Changes {
			kept := audit.Record{Event: "later change kept", Details: map[string]any{"change": change}}
			records = append(records, kept)
		}
	}
	audit.AssignIDs(records)
	log := rebuild.TopicRecords{Topic: audit.Creation(wire.AuditTopic)}
	for _, record := range records {
		record.Time, record.User, record.Outcome = audit.Now(), "@server", audit.Succeeded
		log.Records = append(log.Records, record.Encode())
	}
	src.OtherRecords = append(src.OtherRecords, log)
}
