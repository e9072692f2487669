"""Which of torch's tests are of DistributedDataParallel, and why hpcdl's wrapper does not pass some."""

import re

OF_DDP = re.compile(
    "DistributedDataParallel|data_parallel|ddp|no_sync|static_graph|post_localSGD|unused|different_graph|sync_bn"
    "|stateless|bucket_assignment|verify_model"
)


def by_test(reasons: dict[str, str]) -> dict[str, str]:
    """Turn the names for each reason into the reason for each test."""
    return {f"test_{name}": reason for reason, names in reasons.items() for name in names.split()}


NOT_RUN = by_test(
    {
        "it needs a GPU's streams": "DistributedDataParallel_non_default_stream",
        "it looks for gloo's calls in a profile": """
            ddp_profiling_autograd_profiler ddp_profiling_execution_trace ddp_profiling_torch_profiler""",
        "it compiles for minutes; test_ddp_options.py compiles the wrapper": "ddp_compile_static_graph",
        "it calls torch's private checks directly, or waits for a process group's time-out": """
            compute_bucket_assignment_by_size_sparse_error_with_logger
            compute_bucket_assignment_by_size_sparse_error_without_logger
            ddp_model_diff_num_params_across_ranks ddp_model_diff_shape_across_ranks
            verify_model_across_rank_with_logger verify_model_across_rank_without_logger""",
        "it makes a mesh of GPUs, and device_mesh= is refused": "ddp_device_mesh_initialization",
    }
)
DIFFERENT = by_test(
    {
        "it uses private attributes of torch's wrapper": """
            DistributedDataParallel ddp_broadcast_buffer_via_hook ddp_buffer_hook_allreduce
            ddp_buffer_hook_allreduce_return_future ddp_build_debug_param_to_name_mapping
            ddp_build_debug_param_to_name_mapping_requires_grad ddp_comm_hook_logging
            ddp_control_flow_different_across_ranks ddp_control_flow_same_across_ranks ddp_logging_data_cpu
            ddp_logging_data_gpu ddp_remove_autograd_hooks ddp_sink_noclone ddp_uneven_input_join_disable
            ddp_uneven_inputs detect_ddp_is_actually_static different_graph_across_ranks get_data_parallel_params
            static_graph_api_cpu sync_bn_logged""",
        "it reads process_group, and the wrapper has a communicator": "ddp_sync_module_states",
        "mixed_precision= is refused": """
            ddp_native_mixed_precision_grad_as_bucket_view_no_set_grad_none
            ddp_native_mixed_precision_grad_as_bucket_view_set_grad_to_none ddp_native_mixed_precision_ignored_params
            ddp_native_mixed_precision_no_grad_as_bucket_view_no_set_grad_none
            ddp_native_mixed_precision_no_grad_as_bucket_view_set_grad_to_none""",
        "bucket_cap_mb_list= is refused": "ddp_bucket_cap_mb_list",
        "skip_all_reduce_unused_params=True is refused": "skip_all_reduce_unused_parameters",
        "an optimiser in backward is refused": """
            ddp_apply_optim_in_backward ddp_apply_optim_in_backward_grad_as_bucket_view_false
            ddp_apply_optim_in_backward_ignored_params""",
        "backward(create_graph=True) is refused": "ddp_create_graph",
        "join() with SyncBatchNorm is refused": "ddp_uneven_inputs_stop_iteration_sync_bn",
        "it expects torch's error for unused parameters, a changing graph or a frozen module, which work here": """
            DistributedDataParallel_requires_grad ddp_multiple_nested_unused_params_err_ignore_params
            ddp_multiple_nested_unused_params_error ddp_unused_params_rebuild_buckets_exception invalid_static_graph""",
        "it expects torch's warning that broadcast_buffers= is deprecated": "ddp_broadcast_buffers_deprecation_warning",
        "it expects the wording of torch's error": "ddp_python_error_logged",
        "it needs a GPU even after the replacements": """
            DistributedDataParallel_SyncBatchNorm_half ddp_device stateless_api_with_ddp""",
        "its torch.load refuses torch's own PowerSGD hook": "ddp_hook_pickling_powerSGD",
        "torch skips it": "ddp_has_finalized ddp_sync_bn_training_vs_eval",
    }
)


def is_for_the_wrapper(name: str) -> bool:
    """Return whether this test of torch's is run with hpcdl's wrapper."""
    return bool(OF_DDP.search(name)) and name not in NOT_RUN
