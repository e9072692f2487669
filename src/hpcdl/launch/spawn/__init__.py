"""What hpcdl run changes in torch: the backend of process groups, and where spawn runs its workers.

This is loaded when the program imports torch, perhaps halfway through importing another part of hpcdl. So it is not in
hpcdl.torch and imports nothing from there.
"""
