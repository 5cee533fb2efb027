package web

import (
	"github.com/danielgtaylor/huma/v2"

	"github.com/zue-log/zue/server/internal/coordinator"
)

type jobsToList struct {
	GroupPath
	Topic string `query:"topic" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" doc:"Only the jobs of this topic."`
}

type jobsToRedrive struct {
	GroupPath
	Body struct {
		Topic string `json:"topic,omitempty" nullable:"true" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" doc:"Only the jobs of this topic."`
	}
}

type jobsToForget struct {
	GroupPath
	Body struct {
		Topic        string `json:"topic,omitempty" nullable:"true" pattern:"^[a-zA-Z0-9._-]{1,249}$" patternDescription:"up to 249 letters, digits, dots, _ and -" doc:"Only the jobs of this topic."`
		DeadLettered bool   `json:"dead_lettered,omitempty" nullable:"true" doc:"Also forget the jobs that have dead letters, so that no redrive delivers them."`
	}
}

func addFailedJobs(api huma.API) {
	handle(api, "GET /v1/queues/{group}/failed", "listFailedJobs", "List the dropped and dead-lettered jobs of a share group", listFailedJobs)
	handle(api, "POST /v1/queues/{group}/redrive", "redrive", "Deliver the failed jobs of a share group again", redrive)
	handle(api, "POST /v1/queues/{group}/forget", "forgetJobs", "Remove the dropped jobs from the failed jobs of a share group", forgetJobs)
}

func listFailedJobs(x *session, in *jobsToList) (coordinator.FailedJobs, error) {
	return x.server.o.Groups.FailedJobs(&x.caller, coordinator.JobQuery{Group: in.Group, Topic: in.Topic})
}

func redrive(x *session, in *jobsToRedrive) (coordinator.FailedJobs, error) {
	if err := x.checkWritable(); err != nil {
		return coordinator.FailedJobs{}, err
	}
	return x.server.o.Groups.Redrive(&x.caller, coordinator.JobQuery{Group: in.Group, Topic: in.Body.Topic})
}

func forgetJobs(x *session, in *jobsToForget) (coordinator.FailedJobs, error) {
	if err := x.checkWritable(); err != nil {
		return coordinator.FailedJobs{}, err
	}
	return x.server.o.Groups.ForgetJobs(&x.caller, coordinator.JobQuery{Group: in.Group, Topic: in.Body.Topic, DeadLettered: in.Body.DeadLettered})
}
