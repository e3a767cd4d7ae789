//go:build redis

package main

import (
	"context"

	"github.com/redis/go-redis/v9"
)

func init() {
	clients["redis"] = func(j job) client {
		// As with the other stores, a failed call is counted and not repeated.
		kv := redis.NewClient(&redis.Options{Addr: j.Address, PoolSize: j.Callers, MaxRetries: -1, ReadTimeout: callTimeout})
		return client{
			put: func(ctx context.Context, _ int, r record) error { return kv.Set(ctx, r.key, r.value, 0).Err() },
			get: func(ctx context.Context, key string) (string, error) { return kv.Get(ctx, key).Result() },
		}
	}
}
